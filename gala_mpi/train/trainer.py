"""The trainer: connects a rank's parts to what the loop needs around them, and to the callbacks."""

from __future__ import annotations

from collections.abc import Sequence

from gala_mpi.learning.algorithms.a2c.learner import Supervisor
from gala_mpi.learning.algorithms.ppo.interleaved import InterleavedLearner
from gala_mpi.learning.algorithms.schedule import clip_factor, rate_of_share
from gala_mpi.train.callbacks.base import Callback, Dispatcher
from gala_mpi.train.callbacks.builtin import builtin_callbacks
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.control.heartbeat import Heartbeat
from gala_mpi.train.control.mixing import Mixer
from gala_mpi.train.control.saving import Saver
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.evaluation.periodic import PeriodicEvaluation
from gala_mpi.train.parts.rank import Rank
from gala_mpi.train.result import Score
from gala_mpi.train.signals import StopRequest

# In updates of all ranks.
NEAR_THE_END = 4


class Trainer(Supervisor):
    """What `loop` and `shutdown` work on. Making it is collective. `verbose`: whether progress is shown."""

    def __init__(self, rank: Rank, stop: StopRequest, callbacks: Sequence[Callback], *, verbose: bool) -> None:
        config, size, learner = rank.config, rank.setup.comm.size, rank.parts.learner
        self.rank, self.stopping, self.mixer = rank, Stopping(rank, stop), Mixer(rank)
        self.state = TrainingState(rank, self.stopping)
        self.events = Dispatcher(self.state, rank.handover)
        self.saver = Saver(rank, self.events)
        self.heartbeat = Heartbeat(rank, self.stopping, self.saver, self.events)
        self.scores: list[Score] = []
        if rank.evaluator is not None:
            self.events.add([PeriodicEvaluation(rank, rank.evaluator, self.stopping, self.events, self.scores)])
        self.events.add([*builtin_callbacks(rank, verbose=verbose), *callbacks])
        batch = size * rank.simulators.count * config.learner.rollout_steps
        self.near_the_end = 1 - NEAR_THE_END * batch / config.run.total_steps
        timeout_s = config.environment.simulator_timeout_s
        complaint = f"a step of a rollout takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        self.step_limit = rank.setup.watchdog.limit(timeout_s, complaint, renewed=True)
        learner.supervisor = self
        if isinstance(learner, InterleavedLearner):
            learner.attach(rank.parts.collector, self.mixer.within_rollout if config.interleaves(size) else None)

    def rate_for(self, share: float, full_rate: float) -> float:
        """As the configuration scales it."""
        return rate_of_share(self.rank.config, self.state.size, self.rank.counted, share)

    def clip_factor(self, share: float) -> float:
        """As the configuration scales it."""
        return clip_factor(self.rank.config, share * self.state.size)

    def leaves_off(self) -> bool:
        """Whether this rank is to end."""
        return self.stopping.wanted()

    def has_gradient(self) -> None:
        """Tell the callbacks."""
        self.events.emit_directly("on_gradient")
