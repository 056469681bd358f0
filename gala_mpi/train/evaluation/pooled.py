"""--eval-simulators own: the ranks share the episodes of each evaluation, and pool the returns.

All ranks copy their policies when they see the run pass the same count of steps. Each plays its share with its own
copy, as soon as its episode of training has ended. The returns reach all ranks by a stream, which nobody waits for
during training. The logging rank records them, and its copy stands for all, which gossip keeps close together.
"""

from __future__ import annotations

import math
import threading

from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.deployed import make_controller
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.runs.checkpoint import Tensors
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.evaluation.own_simulator import EpisodeRequest, OwnSimulator
from gala_mpi.train.evaluation.periodic import PeriodicEvaluation
from gala_mpi.train.evaluation.pool import EpisodePool
from gala_mpi.train.evaluation.snapshots import make_policy
from gala_mpi.train.process_state import kept_generators, take_process_back
from gala_mpi.train.trainer import Trainer

# This many unfinished evaluations get a warning, since each holds a checkpoint in memory.
MANY_UNFINISHED = 10
# Keeps the seeds of evaluations apart from the run's other streams.
STREAM = 0xE7A1


class EvaluationOnOwnSimulators(PeriodicEvaluation):
    """Evaluation n is due after n intervals of the budget. The last one is of the final policies."""

    def __init__(self, trainer: Trainer, simulator: OwnSimulator) -> None:
        super().__init__(trainer)
        config = trainer.config
        self._simulator = simulator
        self._peers = trainer.peers
        self._run_table = trainer.peers.run_table
        self._stream = trainer.peers.evaluations
        self._rank = trainer.comm.rank
        self._member = self._rank if self._stream else 0
        self._interleaves = config.interleaves(trainer.comm.size)
        conditions = len(training_conditions(kind_of(config.environment)))
        sharing = config.sharing(trainer.comm.size)
        self._pool = EpisodePool(sharing, conditions, config.run.eval_episodes, config.environment.log_info)
        batch = trainer.comm.size * trainer.simulators.count * config.learner.rollout_steps
        self._interval = max(config.run.eval_every or 1, batch)
        self._latest = trainer.position.start.total_steps // self._interval
        # One within the last batch would repeat the final one, and lack the ranks that have ended by then.
        self._final = max(config.run.total_steps - batch, 0) // self._interval + 1
        self._is_training = True
        self._loop_thread = threading.get_ident()
        simulator.should_continue = self._before_step

    def on_update(self, state: TrainingState) -> None:
        """Pass on this rank's episodes, and then do as after any update."""
        with self._lock.held():
            self._trade()
        super().on_update(state)

    def on_poll(self, state: TrainingState) -> None:
        """Keep up with the other ranks within a long update. A rank alone leaves nothing to the clock."""
        if self._stream is None:
            return
        if self._is_training and not self._position.learning:
            self._begin_due(state)
        self._trade()

    def on_end(self, state: TrainingState) -> None:
        """Run the remaining episodes and those of the final policy, unless the run was asked to stop."""
        self._is_training = False
        try:
            if self._before_step() and self._position.start.total_steps < self._config.run.total_steps:
                self._begin_due(state)
                self._begin(self._final, state)
            with self._trainer.deadlines.simulators("a step of an evaluation"):
                self._simulator.finish()
        finally:
            take_process_back()
            with self._lock.held():
                self._trade()
                self._send(self._pool.last_row(self._member))
                self._run_table.note_evaluated()
        if self._stream is not None:
            # Any rank may yet become the logging rank. It waits as long as others evaluate and are heard.
            wait_until(lambda: self._has_all() or self._run_table.all_evaluated, math.inf)
            # Their rows may still be on their way, or be cut off by lost ranks.
            wait_until(self._has_all, self._config.exchange.neighbour_timeout_s)
        self._score_finished()

    @property
    def _is_scoring_rank(self) -> bool:
        return self._stream is None or self._run_table.logging_rank == self._member

    @property
    def _is_cancelled(self) -> bool:
        return self._run_table.stop_requested or self._position.broken

    def _begin_due(self, state: TrainingState) -> None:
        with self._lock.held():
            while self._latest < min(state.total_steps // self._interval, self._final - 1):
                self._latest += 1
                self._begin(self._latest, state)
        if len(self._pending) >= MANY_UNFINISHED and self._is_scoring_rank:
            cause = f"{len(self._pending)} evaluations are waiting for episodes to end"
            self._warn_once("--eval-every", f"{cause}; raise --eval-every, or set --max-episode-steps")

    def _submit(self, number: int, tensors: Tensors) -> None:
        config = self._config
        if not (episodes := self._pool.share(number, self._member)):
            return
        raw = self._simulator
        with kept_generators():
            policy = make_policy(config, tensors, raw)
            controller = make_controller(config.environment, policy, raw, greedy=config.run.eval_greedy)
        for episode in range(episodes):
            seed = seeds_of([config.run.seed, self._rank, STREAM, number, episode])[0]
            self._simulator.requests.append(EpisodeRequest(number, controller, seed))

    def _take_episodes(self, number: int) -> list[PlayedEpisode] | None:
        with self._lock.held():
            # A stop cuts the long episodes off, and the short ones alone would give a false mean.
            if self._is_cancelled or not self._is_complete(number):
                return None
        episodes = self._pool.take(number)
        return episodes if self._is_scoring_rank else []

    def _before_step(self) -> bool:
        """Return whether an evaluation continues, and do the work of the loop if that is held up by it."""
        if threading.get_ident() != self._loop_thread:
            return not self._is_cancelled
        trainer = self._trainer
        with self._lock.held():
            take_process_back()
            trainer.stop_rule.requested()
            trainer.stopwatch.lap("emulator")
            if self._is_training:
                trainer.algorithm.receive()
                # Without mixes the rank would return with an outdated policy, and pull its neighbours back to that.
                if self._interleaves and self._peers.mix():
                    trainer.algorithm.forget()
            trainer.poller.poll()
        return not self._is_cancelled

    def _trade(self) -> None:
        finished = self._simulator.finished
        self._send(self._pool.rows(self._member, [finished.popleft() for _ in range(len(finished))]))

    def _send(self, own: Array) -> None:
        self._pool.add(own)
        if self._stream is not None:
            with self._peers.limit:
                self._pool.add(self._stream.trade(own))

    def _is_complete(self, number: int) -> bool:
        return self._pool.is_complete(number, self._run_table.lost if self._stream else ())

    def _has_all(self) -> bool:
        """Return whether this rank need wait for no further episode."""
        with self._lock.held():
            self._trainer.poller.poll()
            return self._is_cancelled or all(map(self._is_complete, self._pending))
