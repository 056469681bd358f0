"""The trainer: connects a rank's parts to what the loop needs around them, and to the callbacks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from gala_mpi.envs.environments import Episode
from gala_mpi.envs.spaces import Array
from gala_mpi.gossip.exchange import AllReduce
from gala_mpi.learning.algorithms.base import Controls
from gala_mpi.train.callbacks.base import Callback, Dispatcher
from gala_mpi.train.callbacks.builtin import builtin_callbacks
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.control.heartbeat import LONG_UPDATE_S, Heartbeat
from gala_mpi.train.control.mixing import Mixer
from gala_mpi.train.control.saving import Saver
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.control.tally import Tally
from gala_mpi.train.coordination.handover import RolloutAbandonedError
from gala_mpi.train.evaluation.periodic import PeriodicEvaluation
from gala_mpi.train.evaluation.pooled import PooledEvaluation
from gala_mpi.train.evaluation.scorer import Scorer
from gala_mpi.train.evaluation.stages import Stages
from gala_mpi.train.process_state import take_process_back
from gala_mpi.train.rank import Rank
from gala_mpi.train.result import Score
from gala_mpi.train.signals import StopRequest

# In updates of all ranks.
NEAR_THE_END = 4


class Trainer(Controls):
    """What `loop` and `shutdown` work on, and the algorithm's controls. Making it is collective.

    `assemble` makes the rank with these controls. `verbose`: whether progress is shown.
    """

    def __init__(
        self, assemble: Callable[[Controls], Rank], stop: StopRequest, callbacks: Sequence[Callback], *, verbose: bool
    ) -> None:
        rank = assemble(self)
        config, size, self._parts = rank.config, rank.setup.comm.size, rank.parts
        self.rank, self.stopping, self.mixer = rank, Stopping(rank, stop), Mixer(rank)
        self.state = TrainingState(rank, self.stopping)
        self.events = Dispatcher(self.state, rank.handover)
        self.tally = Tally(rank)
        self.saver = Saver(rank, self.events, self.tally)
        self.heartbeat = Heartbeat(rank, self.stopping, self.saver, self.events, self.tally)
        self.scores: list[Score] = []
        scorer = Scorer(rank, self.events, self.scores)
        if rank.evaluator is not None:
            self.events.add([PeriodicEvaluation(rank, rank.evaluator, self.stopping, scorer)])
        if rank.own_simulator is not None:
            self.events.add([PooledEvaluation(rank, rank.own_simulator, self.state, self.stopping, self.mixer, scorer)])
        self.stages = Stages(rank, self.stopping)
        self.events.add([self.stages, *builtin_callbacks(rank, verbose=verbose), *callbacks])
        batch = size * rank.simulators.count * config.learner.rollout_steps
        self.near_the_end = 1 - NEAR_THE_END * batch / config.run.total_steps
        timeout_s = config.environment.simulator_timeout_s
        complaint = f"a step of a rollout takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        self._step_limit = rank.setup.watchdog.limit(timeout_s, complaint, renewed=True)

    def average_gradient(self, enough: bool = False) -> bool:
        parts = self._parts
        parts.poller.poll()
        self.events.emit_directly("on_gradient")
        if parts.relay is not None and not enough:
            parts.relay.step()
        ends = parts.exchange.average_gradient(parts.flat.grad, enough)
        parts.stopwatch.lap("exchange")
        if isinstance(parts.exchange, AllReduce) and parts.exchange.abandoned and parts.algorithm.saves_partial_rollout:
            # Another rank has not finished its rollout. This one keeps its own, and they learn together after a resume.
            raise RolloutAbandonedError
        return ends

    def mix(self) -> bool:
        return self.mixer.within_rollout()

    def trade(self, own: Array) -> Array:
        if self._parts.stream is None:
            return own[:0]
        with self.mixer.limit:
            return self._parts.stream.trade(own)

    def missed(self) -> int:
        return self._parts.stream.missed if self._parts.stream else 0

    @contextmanager
    def collecting(self) -> Iterator[None]:
        self._parts.stopwatch.lap("status")
        self.rank.position.learning = False
        try:
            with self._step_limit:
                yield
        finally:
            take_process_back()
        self.rank.position.learning = True

    def poll(self) -> None:
        self._parts.poller.poll()

    def count(self, steps: int, episodes: list[Episode]) -> None:
        self.tally.count(steps, episodes)

    def may_interrupt(self) -> None:
        position = self.rank.position
        if position.now_s() - position.update_began_s >= LONG_UPDATE_S and self.stopping.wanted():
            raise RolloutAbandonedError

    def note_interruption(self) -> None:
        """Prepare to end within an update."""
        self.rank.position.learning = False
        self._parts.run_table.note_interruption()
        if isinstance(self._parts.exchange, AllReduce):
            self._parts.exchange.interrupted = True

    def should_stop(self) -> bool:
        return self.stopping.wanted()

    def progress(self) -> float:
        return self.stopping.progress()

    def share(self) -> float:
        return self._parts.exchange.share
