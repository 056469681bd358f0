"""--eval-simulators own: the ranks share the episodes of each evaluation, and pool the returns. Local.

All ranks copy their policies when they see the run pass the same count of steps. Each plays its share with its own
copy, as soon as its episode of training has ended. The returns reach all ranks by a stream, which nobody waits for
during training. The logging rank records them, and its copy stands for all, which gossip keeps close together.
"""

from __future__ import annotations

import math
import threading
from typing import cast

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.deployed import make_controller
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.runs.checkpoint import Checkpoint
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.control.mixing import STUCK, Mixer
from gala_mpi.train.control.stopping import Stopping
from gala_mpi.train.evaluation.own_simulator import Order, OwnSimulator
from gala_mpi.train.evaluation.pool import Pool
from gala_mpi.train.evaluation.scorer import Scorer
from gala_mpi.train.evaluation.snapshots import make_policy
from gala_mpi.train.process_state import kept_generators, take_process_back
from gala_mpi.train.rank import Rank

# So many unfinished evaluations get a warning. Each holds a checkpoint in memory.
MANY_UNFINISHED = 10
# Keeps the seeds of evaluations apart from the run's other streams.
STREAM = 0xE7A1


class PooledEvaluation(Callback):
    """Evaluation n is due after n intervals of the budget. The last one is of the final policies."""

    def __init__(
        self,
        rank: Rank,
        simulator: OwnSimulator,
        state: TrainingState,
        stopping: Stopping,
        mixer: Mixer,
        scorer: Scorer,
    ) -> None:
        self._rank = rank
        self._simulator = simulator
        self._state = state
        self._stopping = stopping
        self._mixer = mixer
        self._scorer = scorer
        self._run_table = rank.parts.run_table
        self._stream = rank.parts.evaluations
        config = rank.config
        sharing = config.sharing(state.size)
        self._member = state.rank if self._stream else 0
        conditions = len(kind_of(config.environment).training_conditions())
        self._pool = Pool(sharing, conditions, config.run.eval_episodes, config.environment.log_info)
        batch = state.size * rank.simulators.count * config.learner.rollout_steps
        self._interval = max(config.run.eval_every or 1, batch)
        self._latest = rank.origin.total_steps // self._interval
        # One within the last batch would repeat the final one, and lack the ranks that have ended by then.
        self._final = max(config.run.total_steps - batch, 0) // self._interval + 1
        # By the numbers of their evaluations, in order: the run's steps, and this rank's policy.
        self._unfinished: dict[int, tuple[int, Checkpoint]] = {}
        self._is_training = True
        self._loop_thread = threading.get_ident()
        simulator.goes_on = self._goes_on

    def on_update(self, state: TrainingState) -> None:
        """Begin the evaluations that are due, and record those that are complete."""
        with self._rank.handover.locked():
            self._begin_due()
            self._trade()
        self._record_complete()

    def on_poll(self, state: TrainingState) -> None:
        """Keep up with the others within a long update. A rank alone leaves nothing to the clock."""
        if self._stream is None:
            return
        if self._is_training and not self._rank.position.learning:
            self._begin_due()
        self._trade()

    def on_end(self, state: TrainingState) -> None:
        """Play what is left, and the final policy. A run that was asked to stop plays nothing."""
        rank = self._rank
        timeout_s = rank.config.environment.simulator_timeout_s
        complaint = f"a step of an evaluation takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        self._is_training = False
        try:
            if self._goes_on() and rank.origin.total_steps < rank.config.run.total_steps:
                with rank.handover.locked():
                    self._begin_due()
                    self._begin(self._final)
            with rank.setup.watchdog.limit(timeout_s, complaint, renewed=True):
                self._simulator.finish()
        finally:
            take_process_back()
            with rank.handover.locked():
                self._trade()
                self._send(self._pool.last_row(self._member))
                self._run_table.note_evaluated()
        if self._stream is not None:
            # Any rank may yet become the logging rank. It waits as long as others play and are heard.
            wait_until(lambda: self._has_all() or self._run_table.all_evaluated, math.inf)
            # Their rows may still be on their way, or be cut off by lost ranks.
            wait_until(self._has_all, rank.config.exchange.neighbour_timeout_s)
        self._record_complete()

    @property
    def _is_judge(self) -> bool:
        return self._stream is None or self._run_table.logging_rank == self._member

    @property
    def _is_cancelled(self) -> bool:
        return self._run_table.stop_requested or self._rank.position.broken

    def _begin_due(self) -> None:
        while self._latest < min(self._state.total_steps // self._interval, self._final - 1):
            self._latest += 1
            self._begin(self._latest)
        if len(self._unfinished) >= MANY_UNFINISHED and self._is_judge:
            fault = f"{len(self._unfinished)} evaluations are waiting for episodes to end"
            self._scorer.warn_once("--eval-every", f"{fault}; raise --eval-every, or set --max-episode-steps")

    def _begin(self, evaluation: int) -> None:
        """Copy the policy, and order this rank's episodes."""
        rank = self._rank
        state = self._state
        config = rank.config
        snapshot = rank.checkpointer.snapshot(state.update, state.agent_steps, state.time_s, rank.position.noise)
        self._unfinished[evaluation] = state.total_steps, snapshot
        if not (episodes := self._pool.share(evaluation, self._member)):
            return
        raw = cast(Simulators, self._simulator)
        with kept_generators():
            policy = make_policy(config, snapshot.tensors, raw)
            player = make_controller(config.environment, policy, raw, greedy=config.run.eval_greedy)
        for episode in range(episodes):
            seed = seeds_of([config.run.seed, state.rank, STREAM, evaluation, episode])[0]
            self._simulator.orders.append(Order(evaluation, player, seed))

    def _goes_on(self) -> bool:
        """Before each step of an evaluation. Unless the simulator has a thread of its own, the loop is held up here."""
        rank = self._rank
        if threading.get_ident() != self._loop_thread:
            return not self._is_cancelled
        with rank.handover.locked():
            take_process_back()
            self._stopping.requested()
            rank.parts.stopwatch.lap("emulator")
            if self._is_training:
                rank.parts.algorithm.receive()
                # Without mixes the rank would return with an outdated policy, and pull its neighbours back to that.
                if rank.config.interleaves(self._state.size) and self._mixer.within_rollout():
                    rank.parts.algorithm.forget()
            rank.parts.poller.poll()
        return not self._is_cancelled

    def _trade(self) -> None:
        played = self._simulator.played
        self._send(self._pool.rows(self._member, [played.popleft() for _ in range(len(played))]))

    def _send(self, own: Array) -> None:
        self._pool.add(own)
        if self._stream is not None:
            with self._rank.limit(STUCK):
                self._pool.add(self._stream.trade(own))

    def _is_complete(self, evaluation: int) -> bool:
        return self._pool.is_complete(evaluation, self._run_table.lost if self._stream else ())

    def _has_all(self) -> bool:
        """Whether this rank need wait for no further episode."""
        with self._rank.handover.locked():
            self._rank.parts.poller.poll()
            return self._is_cancelled or all(map(self._is_complete, self._unfinished))

    def _record_complete(self) -> None:
        for evaluation in list(self._unfinished):
            with self._rank.handover.locked():
                # A stop cuts the long episodes off, and the short ones alone would give a false mean.
                if self._is_cancelled or not self._is_complete(evaluation):
                    return
            total_steps, snapshot = self._unfinished.pop(evaluation)
            episodes = self._pool.take(evaluation)
            if episodes and self._is_judge:
                self._scorer.record(snapshot, total_steps, episodes)
