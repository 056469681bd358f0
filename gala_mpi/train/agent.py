"""The actor-learner: one rank's way through a run. Rollout, learn, exchange, record.

Whatever ends a rank early, but for its death, ends all ranks in the same way: they see it on the board, or in the
all-reduce, finish the update that they are in, write a checkpoint and close their files.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.config import TrainConfig
from gala_mpi.exit_codes import code_of_run
from gala_mpi.files import first_line
from gala_mpi.gossip.consensus import DivergedError
from gala_mpi.gossip.exchange import Exchange
from gala_mpi.learning.algorithms.interleaved import InterleavedLearner
from gala_mpi.learning.algorithms.noise import perturbed
from gala_mpi.learning.envs.tasks import MakeEnv
from gala_mpi.mpi.waiting import Watchdog, wait_until
from gala_mpi.mpi.window import MpiError
from gala_mpi.output import event
from gala_mpi.storage.lease import Lease
from gala_mpi.storage.run_folder import RunInfo
from gala_mpi.train.assembly import assemble
from gala_mpi.train.board import Overview
from gala_mpi.train.monitor import Monitor
from gala_mpi.train.pacing import MixPacer
from gala_mpi.train.preparation import shares_cores, take_process_back
from gala_mpi.train.signals import StopRequest
from gala_mpi.user_code import summary, tell

if TYPE_CHECKING:
    import torch
    from mpi4py.MPI import Intracomm, Request

    from gala_mpi.learning.algorithms.a2c import Losses
    from gala_mpi.learning.envs.environments import Episode
    from gala_mpi.learning.rollout.collector import Rollout
    from gala_mpi.train.curves import Curves

STUCK = "the end of the run: the MPI library has not returned"
# A job that is preempted has half a minute, mostly.
LONGEST_TURN_S = 5.0
# Before a rank tells an error that a lower one may tell too.
SAME_ERROR_WITHIN_S = 1.0
# After a request to stop. A rollout that is finished allows an exact resume.
FINISH_WITHIN_S = 10.0
LOOK_EVERY_S = 0.1
# In updates of all ranks.
NEAR_THE_END = 4
STUCK_FILES = "writing metrics or a checkpoint: the file system has not answered"

log = logging.getLogger(__name__)


class RolloutAbandonedError(Exception):
    """The run is to stop, and cannot wait for the end of a long rollout."""


@dataclass(frozen=True)
class Summary:
    """How a rank's training ended. `speaker` is the rank that tells it; `lost`, `diverged` and the like list ranks.

    `agent_steps` and `updates` are those of this rank, `total_steps` those of all; `new_steps` are without what a run
    that was resumed had before. `profile` has the seconds that the parts of its updates took (see `stopwatch`).
    `unwritten` lists ranks that could not write all metrics, or their last checkpoint. `gpus_j` and `processors_j` are
    joules that those of all hosts have taken in `seconds`, NaN if that is not known.
    """

    agent_steps: int
    updates: int
    total_steps: int
    new_steps: int
    seconds: float
    stopped: str | None
    overview: Overview
    speaker: int
    lost: list[int]
    diverged: list[int]
    failed: list[int]
    unwritten: list[int]
    profile: dict[str, float]
    gpus_j: float
    processors_j: float


class Agent:
    """One rank's simulators, policy, learner, exchange and recorder. Making it and `train` are collective.

    `make` makes an environment. Raises UsageError, on all ranks, if the run cannot be, or a file of it cannot be made.
    """

    def __init__(
        self, config: TrainConfig, comm: Intracomm, info: RunInfo, lease: Lease, watchdog: Watchdog, make: MakeEnv
    ) -> None:
        self._config, self._comm, self._lease, self._watchdog = config, comm, lease, watchdog
        self._timeout_s = config.exchange.neighbour_timeout_s
        rank = assemble(config, comm, info, lease, watchdog, make)
        self._simulators, self._courier, self._checkpointer = rank.simulators, rank.courier, rank.checkpointer
        self._recorder, self._metrics = rank.recorder, rank.metrics
        self._journal, self._gauges = rank.journal, rank.gauges
        parts = rank.parts
        self._collector, self._learner, self._stopwatch = parts.collector, parts.learner, parts.stopwatch
        self._exchange: Exchange = parts.exchange
        self._board, self._parameters = parts.board, parts.flat.data
        self.topology = parts.exchange.topology
        """The graph that messages go over, if they do."""
        self.way = parts.collector.way
        """How gradients are found."""
        self.origin = [*rank.origin.lines, *rank.chosen]
        """Lines on what a run that was resumed goes on from, and on what was chosen by measuring."""
        self._update, self._agent_steps = rank.origin.update, rank.origin.agent_steps
        self._begin_s, self._steps_before = rank.origin.time_s, rank.origin.total_steps
        self._zero_s = rank.zero_s
        self._asked_to_stop = False
        self._folder = info.folder
        self._shows: list[Monitor | Curves] = []
        self._all_written = True
        # This host's, and the sum of all: as long as that is under way, both stay where they are.
        self._energy_j = np.zeros((2, 2))
        self._recorded_s, self._saved_update, self._collecting = -math.inf, -1, False
        self._unrecorded: tuple[float, int, int, Losses] | None = None
        self._next_look_s, self._abandon_s = 0.0, math.inf
        self._noise: torch.Tensor | None = None
        self._pacer, self._adopted = MixPacer(), False
        self._shares_cores = shares_cores(comm)
        if isinstance(self._learner, InterleavedLearner):
            self._learner.attach(self._collector, self._mix_in_rollout if config.interleaves(comm.size) else None)

    def _now_s(self) -> float:
        """Seconds of training since the run's beginning, those of earlier segments included."""
        return time.monotonic() - self._zero_s

    def train(self, stop: StopRequest, on_update: Callable[[int], None] | None = None) -> Summary:
        """Run to the end of the budget, the time limit or a request to stop.

        `on_update`, if given, is called after every update with its number.
        """
        try:
            return self._train(stop, on_update)
        finally:
            with self._watchdog.limit(4 * self._timeout_s, STUCK_FILES):
                for show in self._shows:
                    show.close(self._board.overview())

    def _train(self, stop: StopRequest, on_update: Callable[[int], None] | None) -> Summary:
        began_s = self._now_s()
        self._stopwatch.start()
        # Whoever is in a long update must be heard all the same.
        self._stopwatch.between(self._board.come_by, self._timeout_s / 8)
        self._learner.leaves_off = lambda: self._wants_to_stop(stop)
        if self._config.record.sketch_gradients:
            self._learner.has_gradient = lambda: self._metrics.sketch_gradient_if_due(self._now_s(), self._update + 1)
        if self._config.learner.batch_steps is not None:
            self._collector.on_progress = lambda: self._within_rollout(stop)
        diverged = failed = False
        try:
            # What it needs is loaded before the first update, not in it.
            self._show()
            self._save_in_turn()
            while self._progress() < 1 and not self._exchange.agree(self._wants_to_stop(stop)):
                try:
                    self._one_update()
                except RolloutAbandonedError:
                    break
                self._show()
                if on_update is not None:
                    on_update(self._update)
            # One that has failed since the last gradient waits for the others there.
            self._exchange.give_up()
            self._write_row()
            # What ends this rank ends the others too: they are to see it with their next update.
            with self._limit():
                self._board.tell()
            self._save_in_turn()
            if not self._checkpointer.finite:
                raise DivergedError("the parameters are not finite after the last update")
        except DivergedError as error:
            diverged = True
            told = event("diverged")
            log.warning("this rank diverged, and exits without a new checkpoint: %s", error, extra=told)
        except MpiError:
            failed = True
            raise
        # An environment that has taken a signal may make any exception of it, anywhere.
        except BaseException as error:
            failed = True
            self._fail(error)
            # Within a rollout, parameters and optimiser are those of the last whole step. A GPU may have failed.
            if self._collecting and self._update > self._saved_update:
                with contextlib.suppress(RuntimeError):
                    self._save()
        finally:
            with contextlib.suppress(RuntimeError):
                self._write_row()
            energy_j = self._gauges.close()
            self._tell_end(stop, diverged=diverged, failed=failed)
            with self._watchdog.limit(4 * self._timeout_s, STUCK_FILES):
                self._all_written &= self._recorder.close()
        # The file is closed before the others are told: from then on they may end the job.
        lost = self._end(stop, energy_j, diverged=diverged, failed=failed)
        gpus_j, processors_j = map(float, self._energy_j[1]) if not lost else (math.nan, math.nan)
        return Summary(
            agent_steps=self._agent_steps,
            updates=self._update,
            total_steps=self._board.total_steps,
            new_steps=self._board.total_steps - self._steps_before,
            seconds=self._now_s() - began_s,
            stopped=self._why_stopped(stop),
            overview=self._board.overview(),
            speaker=self._board.speaker,
            lost=lost,
            diverged=self._board.diverged,
            failed=self._board.failed,
            profile=dict(self._stopwatch.seconds),
            unwritten=self._board.unwritten,
            gpus_j=gpus_j,
            processors_j=processors_j,
        )

    def _tell_end(self, stop: StopRequest, *, diverged: bool, failed: bool) -> None:
        """The last event of this rank's file, which ends before all is known of the others."""
        board, reason = self._board, self._why_stopped(stop)
        code = code_of_run(
            failed=failed or bool(board.failed),
            stopped=reason is not None,
            lost=bool(board.lost),
            diverged=diverged or bool(board.diverged),
            unwritten=self._checkpointer.failing or bool(board.unwritten),
        )
        self._journal.tell("ended", f"exit code {code}{'' if failed or reason is None else f': {reason}'}")
        self._journal.write(self._update)
        self._journal.close()

    def _why_stopped(self, stop: StopRequest) -> str | None:
        """Why the run ended before its budget was spent; None if it did not, or by its time limit."""
        # Who ends by an error asks all others to stop: the error is the reason, on whichever rank this is said.
        if failed := self._board.failed:
            ranks = ", ".join(map(str, failed))
            return f"{'rank' if len(failed) == 1 else 'ranks'} {ranks} ended by an error"
        # A signal may come while the last ones finish: there is nothing left to go on with.
        if self._board.total_steps >= self._config.run.total_steps:
            return None
        return stop.reason or ("another rank asked for it" if self._board.stop_requested else None)

    def _save(self) -> None:
        """Write a checkpoint of the run as it is now."""
        with self._watchdog.limit(4 * self._timeout_s, STUCK_FILES):
            # A run that goes on from a checkpoint then misses no row before it.
            self._recorder.flush()
            if self._checkpointer.save(self._update, self._agent_steps, self._now_s()):
                self._saved_update = self._update
                self._journal.tell("checkpoint", f"of update {self._update}")
        self._stopwatch.lap("checkpoint")

    def _save_in_turn(self) -> None:
        """The same where all ranks do so at once: one after the other, as nearly as they can without a message."""
        # Of a silence that short nobody makes a lost rank.
        time.sleep(self._checkpointer.turn_s(min(LONGEST_TURN_S, self._timeout_s / 8)))
        self._save()

    def _fail(self, error: BaseException) -> None:
        """Say what went wrong in this rank, and let all others end with checkpoints and closed files."""
        self._journal.tell("failed", f"{type(error).__name__}: {first_line(error)}")
        if not self._told_by_another(error):
            tell(error, self._comm.rank, self._comm.size)
            log.error("all ranks stop because of the error above; fix it, then --resume continues from the checkpoints")
        with self._limit():
            self._board.ask_all_to_stop(failed=True)
            self._board.tell()
            self._exchange.give_up()

    def _told_by_another(self, error: BaseException) -> bool:
        """Whether a lower rank ends by the same error, and tells it: what is wrong with a task ends all at once."""
        number, rank = zlib.crc32(summary(error).encode(errors="replace")) | 1, self._comm.rank

        def told() -> bool:
            self._board.come_by()
            return self._board.first_ended_by(number) < rank

        with self._limit():
            self._board.end_by(number)
            return rank > 0 and wait_until(told, SAME_ERROR_WITHIN_S)

    def _end(self, stop: StopRequest, energy_j: Sequence[float], *, diverged: bool, failed: bool) -> list[int]:
        """Wait until all ranks are done and have met; those that are lost instead. Collective if there are none.

        Where all meet, `energy_j` of the hosts is summed.
        """
        self._energy_j[0] = energy_j
        board = self._board
        met: list[Request] = []

        def all_done() -> bool:
            with self._limit():
                board.come_by()
            # Others may train on for long: this rank speaks for them, and hears signals.
            self._show()
            self._wants_to_stop(stop)
            return board.all_done

        def all_met() -> bool:
            with self._limit():
                board.come_by()
                if board.lost:
                    # Even to start a barrier with a dead rank may take for ever.
                    return True
                # The last parameters of this rank have arrived before any rank may free its windows.
                if not met and self._exchange.arrived():
                    # A sum has all ranks' parts: it is known to none before the last has come.
                    met.append(self._comm.Iallreduce(*self._energy_j))
                return bool(met) and bool(met[0].Test())

        with self._limit():
            # After an error of a GPU nothing works there, or ever ends: this rank has no last parameters.
            with contextlib.suppress(*[RuntimeError, TimeoutError] if failed else []):
                self._exchange.finish()
            unwritten = not self._all_written or self._checkpointer.failing
            board.finish(diverged=diverged, failed=failed, unwritten=unwritten)
        # As long as others work and are heard: each of them ends, or falls silent and is lost.
        wait_until(all_done, math.inf)
        with self._limit():
            board.meet()
        if not wait_until(all_met, 4 * self._timeout_s):
            # All are heard, but one does not come: leave as if it were lost.
            return [rank for rank in range(self._comm.size) if rank != self._comm.rank]
        return board.lost

    def _limit(self) -> AbstractContextManager[None]:
        """The deadline of what calls MPI at the end, and waits for nobody by its own rules."""
        return self._watchdog.limit(4 * self._timeout_s, STUCK)

    def free(self) -> None:
        """Free windows and simulators. Collective; not to be called if a rank is lost."""
        with self._limit():
            self._courier.free()
            self._exchange.free()
            self._board.free()
        timeout_s = self._config.environment.simulator_timeout_s
        with self._watchdog.limit(timeout_s, f"simulators do not close within {timeout_s:g} s (--simulator-timeout-s)"):
            self._simulators.close()

    def _show(self) -> None:
        """Show the progress of the run, on the rank that speaks for it."""
        if self._board.speaker != self._comm.rank:
            return
        self._lease.hold()
        # A rank may take over from one that is lost, in the middle of the run.
        self._shows = self._shows or self._begin_to_show()
        for show in self._shows:
            if show.due():
                with self._watchdog.limit(4 * self._timeout_s, STUCK_FILES):
                    show.show(self._board.overview())

    def _begin_to_show(self) -> list[Monitor | Curves]:
        record, total_steps = self._config.record, self._board.total_steps
        monitor = Monitor(self._config.run, record.progress_every_s, self._zero_s + self._begin_s, total_steps)
        if not record.tensorboard:
            return [monitor]
        from gala_mpi.train.curves import Curves

        folder = self._folder / "tensorboard" / "live"
        return [monitor, Curves(folder, record.progress_every_s, total_steps, self._metrics)]

    def _wants_to_stop(self, stop: StopRequest) -> bool:
        """Whether this rank is to end before its budget is spent."""
        run = self._config.run
        limit_s = math.inf if run.time_limit_s is None else run.time_limit_s
        if self._lease.lost:
            stop("another start has the run's folder")
        if stop.reason and not self._asked_to_stop:
            self._asked_to_stop = True
            self._journal.tell("signal", stop.reason)
            self._board.ask_all_to_stop()
        return bool(stop.reason) or self._board.stop_requested or self._now_s() - self._begin_s >= limit_s

    def _progress(self) -> float:
        """Share of the budget that is spent."""
        run, size = self._config.run, self._comm.size
        # Ranks in step, and a rank alone, count for themselves: no step more than needed, the same in every run.
        if run.budget == "per-rank" or self._exchange.synchronous or size == 1:
            return self._agent_steps * size / run.total_steps
        return self._board.total_steps / run.total_steps

    def _one_update(self) -> None:
        record, progress = self._config.record, self._progress()
        due = (self._update + 1) % record.record_every == 0 or self._now_s() - self._recorded_s >= record.flush_every_s
        # The last update gets a row too, and any near the end of the budget may be that one.
        batch = self._comm.size * self._config.environment.simulators * self._config.learner.rollout_steps
        measure = due or progress + NEAR_THE_END * batch / self._config.run.total_steps >= 1
        self._learner.share = self._exchange.share
        self._learner.begin(progress, measure=measure)
        stream = self._config.run.seed, self._comm.rank, self._update
        with perturbed(self._parameters, self._config.learner.parameter_noise, stream) as self._noise:
            rollout = self._collect()
            losses = self._learn(rollout, measure=measure)
        self._note(rollout.episodes)
        try:
            self._mix()
        finally:
            self._unrecorded = self._now_s(), self._update, self._agent_steps, losses
        self._record(due=due)

    def _collect(self) -> Rollout:
        self._stopwatch.lap("status")
        timeout_s = self._config.environment.simulator_timeout_s
        with self._watchdog.limit(timeout_s, f"a rollout takes longer than {timeout_s:g} s (--simulator-timeout-s)"):
            self._collecting = True
            rollout = self._collector.collect()
            self._collecting = False
        take_process_back()
        return rollout

    def _within_rollout(self, stop: StopRequest) -> None:
        """Renew the deadline and heed a request to stop: a rollout of derived length may take any time."""
        if (now_s := self._now_s()) < self._next_look_s:
            return
        self._next_look_s = now_s + LOOK_EVERY_S
        self._watchdog.renew(self._config.environment.simulator_timeout_s + LOOK_EVERY_S)
        # Not at the time limit: a run whose limit is below one rollout would never advance.
        if self._wants_to_stop(stop) and (stop.reason or self._board.stop_requested):
            self._abandon_s = min(self._abandon_s, now_s + FINISH_WITHIN_S)
            if now_s >= self._abandon_s:
                raise RolloutAbandonedError

    def _learn(self, rollout: Rollout, *, measure: bool) -> Losses:
        losses = self._learner.update(rollout, self._progress(), measure=measure)
        self._update += 1
        self._agent_steps += rollout.rewards.numel()
        return losses

    def _note(self, episodes: list[Episode]) -> None:
        """Take note of the games that have ended, for the metrics, the checkpoints and the others."""
        now_s = self._now_s()
        self._metrics.note_episodes(now_s, self._update, self._agent_steps, episodes)
        self._checkpointer.note_episodes(episodes, now_s)
        self._stopwatch.lap("record")
        self._board.note_episodes(episodes)
        self._stopwatch.lap("status")

    def _exchange_limit(self) -> AbstractContextManager[None]:
        # Nothing in there waits longer than this by its own rules; the watchdog is for a library that does.
        return self._watchdog.limit(4 * self._timeout_s, "the exchange: the MPI library has not returned")

    def _step_exchange(self) -> None:
        if self._exchange.step(self._agent_steps):
            self._learner.forget()
            self._adopted = True
        self._stopwatch.lap("exchange")

    def _mix_in_rollout(self) -> None:
        """One step of the exchange, unless mixing takes too much of the time."""
        # A bound on staleness is converted to mixes, so none may be left out.
        if not self._pacer.due() and self._config.exchange.max_staleness is None:
            return
        counters = self._exchange.counters
        before_s = counters.exchange_s - counters.wait_s
        if self._noise is not None:
            self._parameters.sub_(self._noise)
        with self._exchange_limit():
            self._step_exchange()
        if self._noise is not None:
            self._parameters.add_(self._noise)
        self._pacer.note(counters.exchange_s - counters.wait_s - before_s)
        if self._shares_cores:
            # Else a rank takes a whole time slice of steps, in which its neighbours send nothing.
            os.sched_yield()

    def _mix(self) -> None:
        """One step of the exchange, and what the others are to know of this rank."""
        with self._exchange_limit():
            self._step_exchange()
            if self._adopted:
                self._collector.forget()
                self._adopted = False
            self._board.report(self._agent_steps, self._update, self._exchange.counters.staleness)
            self._stopwatch.lap("status")

    def _write_row(self) -> None:
        """Record the last whole update, unless it has its row."""
        row, self._unrecorded = self._unrecorded, None
        if row is not None:
            self._recorded_s = row[0]
            self._metrics.note_update(*row)

    def _record(self, *, due: bool) -> None:
        """Write down this update if a row is due, and a checkpoint if one is."""
        now_s = self._now_s()
        if due:
            self._write_row()
        self._metrics.sketch_if_due(now_s, self._update)
        self._journal.write(self._update)
        with self._watchdog.limit(4 * self._timeout_s, STUCK_FILES):
            self._recorder.flush_if_due()
        self._stopwatch.lap("record")
        if self._checkpointer.due(self._now_s()):
            self._save()
