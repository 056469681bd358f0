"""Runs the episodes of --eval-every on new simulators, in the rank itself or in a child process without MPI.

A rank that paused to evaluate would hold up an all-reduce, and under gossip send an outdated policy afterwards. So only
a rank alone does that, which keeps its run reproducible, and one whose simulators cannot leave its process. A thread
would share the GIL and the global random generators with training.
"""

from __future__ import annotations

import gc
import logging
import pickle
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import cloudpickle
import gymnasium
import torch

from gala_mpi.base.errors import ConfigError, UsageError
from gala_mpi.base.user_code import PROVIDED, SimulatorError, note_progress, one_line
from gala_mpi.envs.baselines import BLOCK_SIZE
from gala_mpi.envs.instance import SimulatorPlacement, derive_seeds
from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.layout import Layout, adopt, read_layout
from gala_mpi.envs.making import MakeEnv, in_condition, make_one
from gala_mpi.envs.simulators import Simulators
from gala_mpi.envs.workers.channel import ChildProcess, LostWorkerError, Parent
from gala_mpi.evaluation.episodes import EvaluatedEpisode, laid_out
from gala_mpi.evaluation.evaluator import Case, Evaluator, Monitor, count_episodes
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.evaluation.policy import make_again
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.runs.checkpoint import FROZEN, MOMENTS, PARAMETERS, Tensors
from gala_mpi.settings import EnvironmentConfig, TrainConfig
from gala_mpi.train.running.rank_state import RankDeadlines
from gala_mpi.train.starting.configure import evaluates_on_own
from gala_mpi.train.starting.process_state import kept_generators, take_process_back

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

# A poll of the child costs about 10 microseconds, which short updates do not pay each time.
POLL_CHILD_EVERY_S = 0.01
log = logging.getLogger(__name__)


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
        self,
        config: TrainConfig,
        site: SimulatorPlacement,
        layout: Layout,
        make: MakeEnv = make_one,
        *,
        isolated: bool | None = None,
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
                kept=find_kind(environment).traits.calls_mpi,
                own_process=config.environment.simulators == 1,
                isolated=isolated,
            )
        except UsageError as error:
            raise ConfigError.because("eval_every", f"its simulators cannot be made ({error})") from error
        self._evaluator = Evaluator(self.simulators, config.run.seed, self, greedy=config.run.eval_greedy)
        adopt(self.simulators.current, environment, layout, "training")
        # The simulators of training give the warnings on spaces.
        self.simulators.current.checks.skip_bounds()

    def run(self, tensors: Tensors, before_step: Callable[[], None]) -> list[EvaluatedEpisode]:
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
    kind = find_kind(config.environment)

    def count(environment: EnvironmentConfig) -> int:
        return count_episodes(environment, config.run.eval_episodes, acts_randomly=not config.run.eval_greedy)

    first = laid_out(config.environment, count(config.environment), kind.traits.evaluation_simulators)
    # Simulators on several ranks are made only at the start, so they stay in the first condition.
    others = [] if kind.traits.calls_mpi else training_conditions(kind)[1:]
    by_label = {"": first} | {f"condition {one.name}": in_condition(first, one) for one in others}
    # The score is the mean over all episodes, so all conditions must have equally many.
    episodes = max(map(count, by_label.values()))
    return [Case(environment, episodes, label) for label, environment in by_label.items()]


class ChildRunner:
    """Has a `SnapshotEvaluator` in a child process, and takes the same arguments.

    Making it raises what pickling the user's callables raises, or SimulatorError.
    """

    def __init__(
        self, config: TrainConfig, site: SimulatorPlacement, layout: Layout, *, isolated: bool | None = None
    ) -> None:
        # The script may have registered the id.
        specs = {name: spec for name, spec in gymnasium.registry.items() if name == config.environment.env}
        make_evaluator = partial(SnapshotEvaluator, config, site, layout, isolated=isolated)
        request = cloudpickle.dumps((PROVIDED, specs, make_evaluator))
        timeout_s = BLOCK_SIZE * config.environment.simulator_timeout_s + 1
        self._child = ChildProcess(EvaluationServer, "evaluation", timeout_s, log_prefix="evaluation: ")
        self._next_poll_s = 0.0
        try:
            with _naming_evaluation():
                self._child.call("start", request)
        except BaseException:
            self.close()
            raise

    def submit(self, tensors: Tensors) -> None:
        """Send the policy. If the child has ended, `result` raises that."""
        policy = {name: tensor for name, tensor in tensors.items() if name.startswith((PARAMETERS, FROZEN, MOMENTS))}
        self._child.send("evaluate", policy)

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[EvaluatedEpisode] | None:
        """Return the episodes, or None while they run. Raises SimulatorError if the child fails, ends or hangs."""
        if not wait and time.monotonic() < self._next_poll_s:
            return None
        self._next_poll_s = time.monotonic() + POLL_CHILD_EVERY_S
        is_ready = self._child.poll()
        while not is_ready and wait and not cancelled():
            note_progress()
            is_ready = self._child.poll(10 * POLL_CHILD_EVERY_S)
        with _naming_evaluation():
            return self._child.receive() if is_ready else None

    def close(self) -> None:
        """End the child, which closes its simulators unless it is within a long step."""
        self._child.close()


@contextmanager
def _naming_evaluation() -> Iterator[None]:
    """Say that an error of the child's simulators is one of an evaluation, as the channel's own errors do."""
    try:
        yield
    except LostWorkerError:
        raise
    except SimulatorError as error:
        raise SimulatorError(f"evaluation: {error}") from error.__cause__


class EvaluationServer:
    """The child's side of a `ChildRunner`."""

    def __init__(self, parent: Parent) -> None:
        self._parent = parent
        self._evaluator: SnapshotEvaluator | None = None
        torch.set_num_threads(1)
        # This spares the garbage collector a pass over torch's objects at exit.
        gc.freeze()

    def start(self, request: bytes) -> None:
        """Take over the user's callables and registered environments, and make the simulators."""
        provided, specs, make_evaluator = pickle.loads(request)
        PROVIDED.update(provided)
        gymnasium.registry.update(specs)
        self._evaluator = make_evaluator()

    def evaluate(self, tensors: Tensors) -> list[EvaluatedEpisode]:
        """Run a policy's episodes. It ends early if the rank closes the child."""
        assert self._evaluator is not None
        return self._evaluator.run(tensors, self._parent.raise_if_closed)

    def close(self) -> None:
        """Free the simulators."""
        if self._evaluator is not None:
            self._evaluator.close()


class _CancelledError(Exception):
    """The run is to stop."""


class InlineRunner:
    """Runs the episodes in the rank when asked for the result, without changing training's random numbers."""

    def __init__(self, make_evaluator: Callable[[], SnapshotEvaluator], deadlines: RankDeadlines) -> None:
        self._limit = deadlines.simulators("a step of an evaluation")
        self._tensors: Tensors = {}
        with kept_generators():
            self._evaluator = make_evaluator()
        if reason := self._evaluator.simulators.no_worker:
            log.warning(
                "--eval-every puts a second simulator into this process, as a worker cannot hold it (%s); if the "
                "model allows only one instance, move an environment that your script defines into a module, or "
                "leave --eval-every out and run gala-mpi eval instead",
                reason,
            )

    def submit(self, tensors: Tensors) -> None:
        """Keep the tensors of a checkpoint for `result`."""
        self._tensors = tensors

    def result(self, cancelled: Callable[[], bool], *, wait: bool) -> list[EvaluatedEpisode] | None:
        """Run the episodes now, and return them, or None if they were `cancelled`."""

        def before_step() -> None:
            if cancelled():
                raise _CancelledError

        try:
            # Making new simulators may take long.
            before_step()
            with self._limit, kept_generators():
                return self._evaluator.run(self._tensors, before_step)
        except _CancelledError:
            return None
        finally:
            take_process_back()

    def close(self) -> None:
        """Free the simulators."""
        with self._limit:
            self._evaluator.close()


EpisodeRunner = ChildRunner | InlineRunner


def evaluating_ranks(config: TrainConfig, ranks: int) -> int:
    """Count the first ranks that evaluate on new simulators."""
    if config.run.eval_every is None or evaluates_on_own(config, ranks):
        return 0
    return ranks if config.exchange.exchange == "none" else 1


def make_runner(
    config: TrainConfig,
    comm: Intracomm,
    simulators: Simulators,
    *,
    folder: Path,
    make: MakeEnv,
    deadlines: RankDeadlines,
    undo: ExitStack,
) -> EpisodeRunner | None:
    """Make the runner of rank 0, or of each rank if they share nothing. Raises ConfigError.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        simulators: The simulators of training, whose layout the new ones get.
        folder: The run's folder.
        make: Makes one environment.
        deadlines: The limit on a step of the simulators.
        undo: Closes the runner if the start fails.
    """
    environment = config.environment
    if comm.rank >= evaluating_ranks(config, comm.size):
        return None
    first = comm.size * environment.simulators + comm.rank * BLOCK_SIZE
    site = SimulatorPlacement(first, derive_seeds([config.run.seed, comm.size + comm.rank])[0], folder, evaluation=True)
    layout = read_layout(simulators, environment)
    runner: EpisodeRunner | None = None
    if comm.size > 1 and not find_kind(environment).traits.calls_mpi:
        try:
            runner = ChildRunner(config, site, layout, isolated=simulators.isolated)
        except Exception as error:
            log.warning("this rank pauses for evaluations, as a child process cannot run them (%s)", one_line(error))
    if runner is None:
        runner = InlineRunner(
            partial(SnapshotEvaluator, config, site, layout, make, isolated=simulators.isolated), deadlines
        )
    undo.callback(runner.close)
    return runner
