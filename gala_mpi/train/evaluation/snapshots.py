"""Evaluates the policy in a snapshot of training, in whichever process is to run. It uses no MPI."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from gala_mpi.envs.conditions import in_condition
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import Layout, adopt
from gala_mpi.envs.making import MakeEnv, make_one
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.evaluation.episodes import PlayedEpisode, laid_out
from gala_mpi.evaluation.evaluator import Case, Evaluator, Monitor, count_episodes
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.evaluation.policy import make_again
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.runs.checkpoint import Tensors
from gala_mpi.settings import EnvironmentConfig, TrainConfig
from gala_mpi.user_code import SimulatorError, note_progress


def make_policy(config: TrainConfig, tensors: Tensors, simulators: Simulators) -> Policy:
    """Make the policy among the tensors of a checkpoint."""
    return make_again(config, simulators.observations, simulators.actions, Learned.from_tensors(tensors))


class SnapshotEvaluator(Monitor):
    """Runs the episodes of `gala-mpi eval --seed SEED --episodes N` in each condition of training.

    Evaluations are compared with each other for the best checkpoint, so each gets new simulators.

    Args:
        config: The run's settings.
        site: Where its simulators stand in the job.
        layout: That of the simulators of training.
        make: Makes one simulator.
        isolated: Whether the simulators of training need a process each, which spares the trial for shared state.

    Raises:
        ConfigError: The simulators cannot be made.
    """

    def __init__(
        self, config: TrainConfig, site: Site, layout: Layout, make: MakeEnv = make_one, *, isolated: bool | None = None
    ) -> None:
        self._config = config
        self._evaluations = 0
        self._before_step: Callable[[], None] = lambda: None
        self._cases = _training_cases(config)
        environment = self._cases[0].environment
        try:
            self.simulators = FreshSimulators(
                environment,
                max(environment.workers, 1),
                make,
                stream=(config.run.seed, 0),
                site=site,
                # The other ranks of such a simulator make their parts only at the start.
                kept=kind_of(environment).traits.calls_mpi,
                own_process=config.environment.simulators == 1,
                isolated=isolated,
            )
        except UsageError as error:
            raise ConfigError.because("eval_every", f"its simulators cannot be made ({error})") from error
        self._evaluator = Evaluator(self.simulators, config.run.seed, self, greedy=config.run.eval_greedy)
        adopt(self.simulators.current, environment, layout, "training")
        # The simulators of training give the warnings on spaces.
        self.simulators.current.checks.skip_bounds()

    def run(self, tensors: Tensors, before_step: Callable[[], None]) -> list[PlayedEpisode]:
        """Return all episodes of the policy in the tensors of a checkpoint. Raises SimulatorError."""
        self._before_step = before_step
        self._evaluations += 1
        if self._evaluations == 2:
            self._evaluator.check_replay()
        policy = make_policy(self._config, tensors, self.simulators.current)
        results = self._evaluator.evaluate([policy], self._cases).values()
        return [episode for result in results for episode in sorted(result.episodes[0], key=lambda one: one.number)]

    @contextmanager
    def around_start(self) -> Iterator[None]:
        """Turn a refusal into an error of the run, which is under way."""
        try:
            yield
        except UsageError as error:
            raise SimulatorError(f"--eval-every: its simulators cannot be made again ({error})") from error

    def around_call(self, steps: int) -> AbstractContextManager[None]:
        """Give a sign of life, and let the caller stop the evaluation."""
        note_progress()
        self._before_step()
        return nullcontext()

    def close(self) -> None:
        """Free the simulators."""
        self._evaluator.close()


def _training_cases(config: TrainConfig) -> list[Case]:
    kind = kind_of(config.environment)

    def count(environment: EnvironmentConfig) -> int:
        return count_episodes(environment, config.run.eval_episodes, acts_randomly=not config.run.eval_greedy)

    first = laid_out(config.environment, count(config.environment), kind.traits.evaluation_simulators)
    # Simulators on several ranks are made only at the start, so they stay in the first condition.
    others = [] if kind.traits.calls_mpi else training_conditions(kind)[1:]
    by_label = {"": first} | {f"condition {one.name}": in_condition(first, one) for one in others}
    # The score is the mean over all episodes, so all conditions must have equally many.
    episodes = max(map(count, by_label.values()))
    return [Case(environment, episodes, label) for label, environment in by_label.items()]
