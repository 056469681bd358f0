"""What a kind of simulator answers for itself. All methods are local.

A subclass needs `claims` and `make`. All else has a default that suits a Gymnasium environment in the rank's process.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import gymnasium
from gymnasium.vector import VectorEnv

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Instance, Site, instance_being_made
from gala_mpi.envs.kinds.wrapping import wrapped
from gala_mpi.envs.pictures import Shown, rendered_view
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition, combined
from gala_mpi.settings.keywords import keyword
from gala_mpi.settings.limits import SIMULATORS

if TYPE_CHECKING:
    from gala_mpi.envs.reward_terms import KnownReward

Env = gymnasium.Env[Any, Any]
Vector = VectorEnv[Any, Any, Any]
MakeEnv = Callable[[EnvironmentConfig], Env]


@dataclass(frozen=True)
class Group:
    """The simulators that one vector environment is to step.

    Attributes:
        numbers: Their numbers among those of the rank.
        site: Where the rank's simulators stand in the job.
        threads: The cores that the rank may use.
        rendered: Whether the rank's first simulator must be able to render.
        restarts: How often each has been rebuilt; empty if none has.
        make_on_all_ranks: Makes a simulator together with the other ranks that share it.
    """

    numbers: range
    site: Site
    threads: int = 1
    rendered: bool = False
    restarts: Sequence[int] = ()
    make_on_all_ranks: MakeEnv | None = None


class Kind:
    """A kind of simulator, for the environment that `config` names.

    An instance is made for each question, and is pickled for workers, so it holds nothing but `config`.
    """

    def __init__(self, config: EnvironmentConfig) -> None:
        self.config = config

    # Names and settings

    title: ClassVar[str] = ""
    """What messages call one of its environments, such as "an Atari game". A kind with `settings` needs it."""
    settings: ClassVar[tuple[str, ...]] = ()
    """The fields of EnvironmentConfig that no other kind reads."""
    recording_keywords: ClassVar[tuple[str, ...]] = ()
    """The keys of --env-kwargs that only keep episodes, and change none."""
    most_simulators: ClassVar[int] = SIMULATORS
    """The limit on --simulators."""
    chooses_algorithm: ClassVar[bool] = False
    """Whether --algorithm is auto by default. Kinds that were released without it keep their preset's."""
    evaluates_on_own: ClassVar[bool] = False
    """Whether --eval-simulators auto means own, where that can be. Kinds that were released without it keep new."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Whether the settings name an environment of this kind. It must be quick, and open no file."""
        raise NotImplementedError

    def default_settings(self) -> dict[str, Any]:
        """Values by setting, which go over a built-in preset, and under the user's flags and preset file.

        At this time `config` has only `env`, `env_command` and `wrapper`.
        """
        return {}

    def canonical_settings(self, resumed_env: str | None) -> dict[str, Any]:
        """Values that replace the user's, such as the usual spelling of `env`. Raises ConfigError.

        `resumed_env` is the name that the run has stored, if one is resumed. They include the `limit_settings`.
        """
        return self.limit_settings()

    def limit_settings(self) -> dict[str, Any]:
        """`max_action_change` and `initial_action`, if the environment declares them. Raises ConfigError."""
        return {}

    def canonical_name(self, env: str) -> str:
        """How a run of this kind would have stored the `env` that is given for its evaluation."""
        return env

    @property
    def tuned_presets(self) -> tuple[str, ...]:
        """The built-in presets that were tuned for this environment.

        An algorithm takes the first that is its own. The very first is the default.
        """
        return ()

    def check(self, *, dry: bool = False) -> None:
        """Raise ConfigError if there is no such environment, or a setting does not fit it.

        It is called in every process before `make`, perhaps several times. A `dry` run may lack what only a job has.
        """

    def verify(self, instance: Instance) -> list[str]:
        """Compare a simulator with the user's own plant, if it is an altered copy, and return lines for `check`.

        It works in the folder of `instance`, which no open simulator may have. Raises ConfigError if they differ.
        """
        return []

    def check_ranks(self) -> None:
        """Raise ConfigError if a simulator cannot run on --ranks-per-simulator ranks."""
        if (ranks := self.config.ranks_per_simulator) > 1:
            raise ConfigError("ranks_per_simulator", ranks, f"1 for {self.config.env}: it takes no MPI communicator")

    def check_transitions(self) -> None:
        """Raise ConfigError if its transitions cannot be stored."""

    def warn_of_settings(self) -> None:
        """Log what may not mean what the user expects. It is called once for each command."""

    # Operating conditions

    knows_spaces: ClassVar[bool] = False
    """Whether `check_condition` also ensures that a condition has the spaces of the others."""

    def conditions(self) -> list[Condition]:
        """Those of training, of which there is at least one, and then the unseen ones. Raises ConfigError."""
        return combined(self.config.condition, self.config.unseen_condition)

    def training_conditions(self) -> list[Condition]:
        """The first of `conditions`."""
        return [one for one in self.conditions() if not one.unseen]

    def condition_of(self, instance: Instance) -> Condition:
        """The condition that a simulator has."""
        trained = self.training_conditions()
        return trained[0 if instance.evaluation else instance.index % len(trained)]

    def check_condition(self, condition: Condition) -> None:
        """Raise ConfigError if the condition's changes cannot apply."""
        for key in condition.values:
            if not key.isidentifier():
                raise condition.refusal(f"{key!r} is no name of an argument; write {condition.name}:key=value")

    def was_trained_in(self, condition: Condition, run: Path, trained: EnvironmentConfig) -> bool:
        """Whether a run with the `trained` settings had a condition of this name and content."""
        had = combined(trained.condition, ())
        return any((one.name, one.values) == (condition.name, condition.values) for one in had)

    # Making

    def make(self, options: dict[str, Any]) -> Any:
        """One bare simulator: a Gymnasium environment, or one of PettingZoo's parallel API.

        `options` has --env-kwargs, and `render_mode` for a video. `current_instance` gives its seed and folder.
        """
        raise NotImplementedError

    def make_one(self, **given: Any) -> Env:
        """One simulator with its step limit and its wrappers. It is `given` these options beside --env-kwargs."""
        limit = self.step_limit
        env = self.make(self.options_of(instance_being_made()) | given)
        if limit is not None and isinstance(env, gymnasium.Env):
            env = gymnasium.wrappers.TimeLimit(env, limit)
        return wrapped(env, self.config, limit)

    def options_of(self, instance: Instance) -> dict[str, Any]:
        """The values of --env-kwargs and of the instance's condition, with the placeholders filled in for it."""
        texts = (*self.config.env_kwargs, *self.condition_of(instance).changes)
        return dict(keyword(text, instance) for text in texts)

    def starting(self, instances: Iterable[Instance]) -> contextlib.AbstractContextManager[None]:
        """A block within which these instances are made in turn. On entry a kind may start them all at once."""
        return contextlib.nullcontext()

    @property
    def starts_anywhere(self) -> bool:
        """Whether a dry run or an export may make a simulator, on a login node too, only to learn its spaces."""
        return True

    @property
    def starts_programs(self) -> bool:
        """Whether a simulator may start other programs, which then have to end with the rank."""
        return True

    def after_close(self, clean_up: Callable[[], object]) -> None:
        """Call `clean_up` as soon as the simulators, which have just been closed, need their folders no more."""
        clean_up()

    # Stepping side by side

    vector_class: ClassVar[type[SerialVectorEnv]] = SerialVectorEnv
    """Steps the simulators of one process. A subclass may overlap their calls."""

    def vector(self, group: Group) -> Vector:
        """The vector environment of a group that steps in the rank's own process."""
        return self.serial_vector(group)

    def serial_vector(self, group: Group) -> SerialVectorEnv:
        """The simulators of a group, each made by `make_one`. A worker always uses this."""
        makers = [partial(self.make_one)] * len(group.numbers)
        if group.rendered and group.numbers.start == 0:
            makers[0] = partial(self.make_one, render_mode="rgb_array")
        vector = self.vector_class(
            makers,
            group.numbers.start,
            site=group.site,
            keys=self.config.log_info,
            tolerant=self.config.max_env_restarts != 0 and self.can_be_remade,
            restarts=group.restarts,
        )
        vector.reports_failed_resets = True
        return vector

    def learning_rules(self, vector: Vector) -> dict[str, Any]:
        """Keywords for `Simulators`, by which the learner sees other rewards or ends than `vector` gives."""
        return {}

    @property
    def most_per_process(self) -> int | None:
        """How many simulators one process can hold, if that is limited. More get as many workers as they need."""
        return None

    @property
    def computes_elsewhere(self) -> bool:
        """Whether a step only waits for another program, so that a thread can take it while the rank learns.

        Such a program must get the reaper's mark when it is started, as a `SolverProcess` does.
        """
        return False

    @property
    def calls_mpi(self) -> bool:
        """Whether a simulator uses the rank's MPI, so that it cannot move into a child process."""
        return False

    def network_threads(self, cores: int) -> int:
        """How many of the rank's cores torch should use."""
        # The threads of a network for flat observations wait for each other longer than they compute.
        return 1

    # Restarts and evaluations

    @property
    def can_be_remade(self) -> bool:
        """Whether a simulator can be closed and made again: after a failure, or for the next policy to evaluate."""
        return True

    forgets_episodes: ClassVar[bool] = False
    """Whether a simulator keeps nothing between episodes, so that a worker whose memory has grown may be replaced."""

    @property
    def restart_advice(self) -> str | None:
        """What the error of a step adds if --max-env-restarts cannot cover it; None if it can."""
        return None

    def with_episodes_of(self, steps: int) -> EnvironmentConfig:
        """Settings whose episodes last so many steps, unless the simulator ends them. Raises ValueError."""
        if not self.can_be_remade:
            raise ValueError("the simulator cannot be made again")
        return replace(self.config, max_episode_steps=steps)

    @property
    def resets_exactly(self) -> bool:
        """Whether a reset is known to restore all state and to use its seed. If not, evaluations test that."""
        return False

    @property
    def may_share_state(self) -> bool:
        """Whether two simulators in one process may disturb each other, as through a library's global variables."""
        return True

    @property
    def obstacle_to_workers(self) -> str:
        """Why a simulator cannot be moved into a worker unasked, as a clause; empty if it can."""
        return "it cannot leave the process" if self.calls_mpi else ""

    @property
    def evaluation_simulators(self) -> int | None:
        """How many simulators a rank has for evaluations, unless it is as many as for training."""
        return None

    @property
    def evaluation_starts(self) -> int | None:
        """The number of distinct episodes that a controller can meet in an evaluation, if that is known.

        Consecutive seeds must then take these starts in turn, and nothing else may be random.
        """
        return None

    @property
    def holds_out(self) -> bool:
        """Whether it is known that simulators for evaluation play starts which those for training never have."""
        return False

    def reserve_for_evaluation(self, evaluators: int) -> None:
        """Prepare for so many of the first ranks to evaluate, before any simulator is made. Raises ConfigError."""

    # Descriptions

    @property
    def step_limit(self) -> int | None:
        """The steps after which an episode is truncated; None leaves that to the simulator."""
        return self.config.max_episode_steps

    def rules(self) -> dict[str, Any]:
        """The rules of an episode by name, chosen or the environment's own, for reports. Call it after `check`."""
        return {"truncated_after": self.step_limit} if self.step_limit else {}

    def longest_episode(self) -> int:
        """The most steps that the rules allow, or 0 if that is not known."""
        return int(self.rules().get("truncated_after", 0))

    def reward_threshold(self) -> float | None:
        """The return at which the environment counts as solved, if it has one."""
        return None

    def known_reward(self) -> KnownReward | None:
        """What a formula says of the reward, in the policy's observations and actions; None without a formula."""
        return None

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """Lines for the start of a run's output. Of its learning `ranks`, the first `evaluators` also evaluate."""
        return []

    def work_of(self, steps: int) -> tuple[int, str]:
        """So many agent steps in the unit that is usual for the environment, and that unit's plural."""
        return steps, "steps"

    def view(self, simulators: Simulators) -> Shown:
        """Pictures of the first of one group of `rendered` simulators."""
        return rendered_view(simulators)

    def outside_processes(self, site: Site) -> list[int]:
        """The processes of this node that serve the rank's simulators, but do not descend from the rank."""
        return []

    @property
    def scales_inputs(self) -> bool:
        """Whether its observations are prepared for the network, so that their scale needs no warning."""
        return False

    @property
    def float32_remedy(self) -> str:
        """How to get observations in float64, if they are rounded before they reach Python; else empty."""
        return ""

    # What a run stores

    def store(self, run: Path) -> None:
        """Write what the run keeps of the environment into its folder. Raises UsageError.

        Rank 0 calls it at every start, once nothing can refuse that start any more.
        """

    def check_resume(self, run: Path) -> list[str]:
        """Compare the environment with what `store` has written, before a resume or its dry run changes anything.

        Returns lines for the start of the output. Raises ConfigError if the run cannot continue.
        """
        return []

    def warn_of_changes(self, run: Path, trained: EnvironmentConfig) -> None:
        """Log how the environment differs from the one that a run was `trained` on, before its policy plays in it."""

    def has_failed(self, metrics: Mapping[str, float]) -> bool:
        """Whether the metrics of an episode say that a failure of the plant has ended it."""
        return False

    def changed_files(self, run: Path) -> bool:
        """Whether files that the settings name differ from the run's, so that returns are not those of its task."""
        return False

    def observed_means_in(self, transitions_format: int) -> bool:
        """Whether transitions of this format hold means over a period where its end is observed now."""
        return False

    # Export

    def export_notes(self) -> list[str]:
        """What the user of an exported policy must know to feed it."""
        return []

    def c_macros(self) -> Mapping[str, int]:
        """Macros that a policy exported as C defines for this environment, in place of their defaults."""
        return {}
