"""Which policies an evaluation plays, and by which rules. Local; imports no torch, so errors come at once."""

from __future__ import annotations

from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import Path

from gala_mpi.errors import ConfigError, at_home
from gala_mpi.evaluation.baseline_names import constant_of, label
from gala_mpi.evaluation.options import RUN, RunOptions, configuration, stored_layout
from gala_mpi.evaluation.parameters import AUTO, Learned, find
from gala_mpi.runs.comparisons import checkpoints_mark
from gala_mpi.runs.private_values import Redactor
from gala_mpi.settings import EnvironmentConfig, Repeated, TrainConfig
from gala_mpi.settings.conditions import Condition
from gala_mpi.settings.environment import check_named_once
from gala_mpi.settings.marks import Positional


@dataclass(frozen=True)
class PlayOptions(RunOptions):
    """The policies to evaluate, and the protocol."""

    run: Positional[Path | None] = None  # type: ignore[assignment]
    """Folder of the run. It may still be training. Without one, the baselines play on --env or --env-command."""
    policy: tuple[str, ...] = ("auto",)
    """mean: the mean of all ranks' newest policies; best: the best by mean return in training; members: each rank's; or
    ranks by their numbers. Several are compared, on the same episodes. auto: the run's policy, which is the
    mean, or the best checkpoint if the evidence favours it."""
    baseline: Repeated = ()
    """What to compare the policy with, on the same episodes: random, zero, a constant action in the environment's units
    such as 50 or 0.5,-1, or a controller as module:function. Repeat the option for each. The run's report shows the
    result."""
    episodes: int = 30
    """Episodes for each policy. An OpenFOAM case plays each of its snapshots only once."""
    greedy: bool = True
    """Take the likeliest action each time, as an exported policy does. --no-greedy samples it, as in training."""
    seed: int = 1
    """The same seed gives the same episodes, on any number of ranks."""
    max_episode_steps: int | None = None
    """Agent steps after which an episode is truncated, and counts with its return so far. The limits of the
    environment and of the run still hold. By default those alone, or 27,000 steps if none is known."""
    noop_max: int | None = None
    """Atari: greatest number of random no-op emulator frames before an episode; by default that of the run."""
    sticky_actions: float | None = None
    """Atari: probability that the emulator repeats the previous action; by default that of the run."""
    simulators: int | None = None
    """Environment instances of each rank, of which at most 8 are used. By default as many as in training, in worker
    processes if the run had them."""
    action_masks: bool | None = None
    """Without a run: have the random baseline choose only actions that the environment allows. By default it does if
    the first reset offers a mask."""
    log_info: Repeated = ()
    """A key of the environment's info to report, beside the run's and is_success. Repeat the option for each."""
    record_transitions: Path | None = None
    """Store every transition in this new folder, for --replay-from or as a dataset."""
    condition: Repeated = ()
    """Play only this operating condition: the name of one of the run or its task file, or NAME:key=value. Repeat the
    option for several. By default all are played. The first gives the main table, the files and the stress test."""
    unseen_condition: Repeated = ()
    """Play this condition too, as NAME:key=value. Repeat the option for each key and each condition."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.record_transitions is not None:
            # An environment may change the working folder.
            object.__setattr__(
                self, "record_transitions", at_home("record_transitions", self.record_transitions).absolute()
            )
        for name in ("episodes", "max_episode_steps", "seed", "simulators", "noop_max"):
            if not isinstance(value := getattr(self, name), Integral) and value is not getattr(PlayOptions, name):
                raise ConfigError(name, value, "an integer")
        for name in ("episodes", "max_episode_steps", "simulators"):
            if getattr(self, name) is not None and not 1 <= getattr(self, name) < 2**31:
                raise ConfigError(name, getattr(self, name), "a number of at least 1, below 2**31")
        if not self.policy:
            raise ConfigError("policy", "", "mean, best, members, or the number of a rank")
        if not 0 <= self.seed < 2**63:
            raise ConfigError("seed", self.seed, "an integer from 0 to 2**63 - 1")
        object.__setattr__(self, "baseline", tuple(dict.fromkeys(self.baseline)))
        for name in self.baseline:
            constant_of(name)
        if self.run is None:
            self._check_without_run()

    def _check_without_run(self) -> None:
        if not self.baseline:
            raise ConfigError.because(RUN, "not given; name the folder of a run, or give --baseline and --env")
        if not (self.env or self.env_command):
            raise ConfigError.because("baseline", "it needs an environment; name a run, or give --env or --env-command")
        check_named_once(self.env, self.env_command)
        of_run = {"policy": self.policy != (AUTO,), "network": self.network, "base_controller": self.base_controller}
        for name, given in of_run.items():
            if given:
                raise ConfigError.because(name, "applies only to a run; name its folder, or leave this out")


@dataclass(frozen=True)
class Job:
    """What all ranks know."""

    options: PlayOptions
    config: TrainConfig
    policies: list[Learned]
    layout: dict[str, list[str]] | None = None
    checkpoints: str = ""
    """The run's `checkpoints_mark` from before its policies were read."""
    conditions: tuple[Condition, ...] = ()
    """The operating conditions to play. The simulators of `config` have the first."""

    @property
    def players(self) -> list[str]:
        """The names of the policies, and then of the baselines."""
        return [*(one.name for one in self.policies), *map(label, self.options.baseline)]

    def redact(self, text: str) -> str:
        """Remove the values of --env-kwargs and of conditions, which may be secret, from a text that is kept."""
        arguments = [*self.config.environment.env_kwargs, *(one for own in self.conditions for one in own.changes)]
        return Redactor(arguments)(text)


def prepare(
    options: PlayOptions, *, keywords: bool = False, environment: bool = True, loaded: Learned | None = None
) -> Job:
    """Read the run, and its policies unless one is `loaded`. The flags are those of `configuration`."""
    if options.run is None:
        named = _environment(options, _named_environment(options))
        return _with_conditions(Job(options, TrainConfig(environment=named), []))
    config = configuration(options, keywords=keywords, environment=environment)
    if options.action_masks and not config.environment.action_masks:
        raise ConfigError.because("action_masks", "the run was trained without masks; leave it out")
    config = replace(config, environment=_environment(options, config.environment))
    mark = checkpoints_mark(options.run)
    policies = [loaded] if loaded else find(options.run, options.policy, config)
    if loaded and options.baseline and not _is_current(loaded, options.run, config):
        mark = ""
    return _with_conditions(Job(options, config, policies, stored_layout(options), mark))


def _with_conditions(job: Job) -> Job:
    # They import Gymnasium, which takes a while.
    from gala_mpi.envs.conditions import in_condition
    from gala_mpi.evaluation.conditions import chosen_conditions, warn_of_overridden

    options = job.options
    environment = job.config.environment
    conditions = chosen_conditions(environment, options.run, options.condition, options.unseen_condition)
    warn_of_overridden(options.env_kwargs, conditions, environment)
    if options.condition or environment.condition:
        # Transitions that are recorded then name just that one.
        environment = in_condition(environment, conditions[0])
    return replace(job, config=replace(job.config, environment=environment), conditions=tuple(conditions))


def _is_current(loaded: Learned, run: Path, config: TrainConfig) -> bool:
    """Whether the run has not trained on since the policy was loaded."""
    try:
        return loaded.update >= find(run, ("best" if loaded.name.startswith("best") else "mean",), config)[0].update
    except ConfigError:
        return False


def _named_environment(options: PlayOptions) -> EnvironmentConfig:
    """That of an evaluation without a run."""
    # It imports Gymnasium, which takes a while.
    from gala_mpi.envs.kinds.registry import kind_of

    named = EnvironmentConfig(
        # A command replaces the name.
        env=options.env or EnvironmentConfig.env,
        env_kwargs=options.env_kwargs,
        import_=options.import_,
        wrapper=options.wrapper,
        env_command=options.env_command,
        action_masks=options.action_masks,
    )
    kind = kind_of(named)
    named = replace(named, simulators=kind.evaluation_simulators or named.simulators)
    return replace(named, **kind.canonical_settings(None))


def _environment(options: PlayOptions, before: EnvironmentConfig) -> EnvironmentConfig:
    """The run's environment under this evaluation's rules: rewards are not clipped. Raises ConfigError."""
    given = {name: getattr(options, name) for name in ("noop_max", "sticky_actions")}
    changed = {name: value for name, value in given.items() if value is not None}
    # It imports Gymnasium, which takes a while.
    from gala_mpi.envs.kinds.registry import kind_of, other_kinds

    keys = (*before.log_info, *kind_of(before).default_settings().get("log_info", ()), *options.log_info)
    # A crash is counted, and loses no other episode, even if the run's training was to end at one.
    restarts = before.max_env_restarts or None
    found = replace(before, clip_rewards=False, log_info=keys, max_env_restarts=restarts, **changed)
    kind_of(before).warn_of_settings()
    for name in changed:
        for kind in other_kinds(before):
            if name in kind.settings:
                raise ConfigError.because(name, f"applies only to {kind.title}, not to {before.env}; leave it out")
    return found
