"""The end of a rank's training: last checkpoint, closed files, the wait for the other ranks, the result.

Whatever ends a rank early, but for its death, ends all ranks in the same way: they see it in the membership table, or
in the all-reduce, finish the update that they are in, write a checkpoint and close their files.
"""

from __future__ import annotations

import contextlib
import logging
import math
import zlib
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.exit_codes import code_of_run
from gala_mpi.files import first_line
from gala_mpi.formats import TRANSITIONS
from gala_mpi.gossip.consensus import DivergedError
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.mpi.window import MpiError
from gala_mpi.output import event
from gala_mpi.train.control.stopping import BY_ANOTHER
from gala_mpi.train.coordination.handover import LOOK_EVERY_S
from gala_mpi.train.rank import STUCK_FILES
from gala_mpi.train.result import TrainResult
from gala_mpi.train.trainer import Trainer
from gala_mpi.user_code import log_error, summary

if TYPE_CHECKING:
    from mpi4py.MPI import Request

STUCK = "the end of the run: the MPI library has not returned"
# Before a rank tells an error that a lower one may tell too.
SAME_ERROR_WITHIN_S = 1.0
log = logging.getLogger(__name__)


class Shutdown:
    """Run the loop within `guarding`, then call `meet`, then `free` unless ranks are lost."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._rank, self._comm = trainer, trainer.rank, trainer.rank.setup.comm
        self._run_table, self._exchange = trainer.rank.parts.run_table, trainer.rank.parts.exchange
        self._began_s = trainer.rank.position.now_s()
        self._diverged, self._all_written = False, True
        self.error: BaseException | None = None
        """What has ended this rank."""
        # This rank's numbers, and the sums of all. While those are under way, both stay in place.
        self._summed = np.zeros((2, 2 + trainer.stages.sums.size))
        self.energy_j = self._summed[:, :2]
        """Of GPUs and processors: this host's, and the sum of all."""
        self.stage_sums = self._summed[1, 2:].reshape(trainer.stages.sums.shape)
        """`Stages.sums` of all ranks, once they have met."""

    @contextlib.contextmanager
    def guarding(self) -> Iterator[None]:
        """However the block ends, this rank has closed its file afterwards. Only an error of MPI is raised."""
        trainer = self._trainer
        self._rank.parts.stopwatch.start()
        trainer.heartbeat.start()
        try:
            with self._catching():
                yield
                self._save_last()
            if background := self._rank.simulators.background:
                # After an error the steps under way are still stored.
                with self._rank.handover:
                    background.settle()
            if self._rank.outlier_warnings:
                self._rank.outlier_warnings.finish()
            with contextlib.suppress(RuntimeError):
                trainer.saver.write_row()
            with self._catching():
                trainer.saver.announce()
            for callback in trainer.events.callbacks:
                with self._catching(), self._rank.handover:
                    callback.on_end(trainer.state)
        finally:
            trainer.heartbeat.close()
            # Before the others are told: from then on they may end the job.
            self._close_file()

    @contextlib.contextmanager
    def _catching(self) -> Iterator[None]:
        try:
            yield
        except DivergedError as error:
            self._diverged = self._rank.position.broken = True
            log.warning("this rank diverged, and exits without a new checkpoint: %s", error, extra=event("diverged"))
        except MpiError as error:
            self.error = error
            raise
        # An environment that has taken a signal may make any exception of it, anywhere.
        except BaseException as error:
            self._fail(error)

    def _save_last(self) -> None:
        # One that has failed since the last gradient waits for the others there.
        self._exchange.give_up()
        self._trainer.saver.write_row()
        # What ends this rank ends the others too: they are to see it with their next update.
        with self._rank.limit(STUCK):
            self._run_table.announce()
        self._trainer.saver.save_in_turn()
        if not self._rank.checkpointer.finite:
            raise DivergedError("the parameters are not finite after the last update")

    def _fail(self, error: BaseException) -> None:
        """Say what went wrong in this rank, and let all others end with checkpoints and closed files."""
        self._rank.journal.log("failed", f"{type(error).__name__}: {first_line(error)}")
        if self.error is not None:
            log_error(error, self._comm.rank, self._comm.size)
            return
        self.error = error
        if not self._logged_by_another(error):
            log_error(error, self._comm.rank, self._comm.size)
            log.error("all ranks stop because of the error above; fix it, then --resume continues from the checkpoints")
        with self._rank.limit(STUCK):
            self._run_table.ask_all_to_stop(failed=True)
            self._run_table.announce()
        if not self._rank.position.learning and self._trainer.saver.behind:
            # A GPU may have failed.
            with contextlib.suppress(RuntimeError):
                self._trainer.saver.save()
        self._rank.position.broken = True
        # Under all-reduce all ranks diverge together, and none waits.
        if not self._diverged:
            self._exchange.give_up()

    def _logged_by_another(self, error: BaseException) -> bool:
        """Whether a lower rank ends by the same error, and tells it: what is wrong with a task ends all at once."""
        number, rank = zlib.crc32(summary(error).encode(errors="replace")) | 1, self._comm.rank

        def told() -> bool:
            self._run_table.poll()
            return self._run_table.first_ended_by(number) < rank

        with self._rank.limit(STUCK):
            self._run_table.end_by(number)
            return rank > 0 and wait_until(told, SAME_ERROR_WITHIN_S)

    def _exit_code(self, lost: list[int]) -> int:
        run_table, stopping = self._run_table, self._trainer.stopping
        return code_of_run(
            failed=self.error is not None or bool(run_table.failed),
            stopped=stopping.reason() is not None and not run_table.early,
            lost=bool(lost),
            diverged=self._diverged or bool(run_table.diverged),
            unwritten=self._rank.checkpointer.failing or bool(run_table.unwritten),
        )

    def _close_file(self) -> None:
        """With its last event, which is written before all is known of the others."""
        rank = self._rank
        self.energy_j[0] = rank.gauges.close()
        self._summed[0, 2:] = self._trainer.stages.sums.ravel()
        reason = self._trainer.stopping.reason() if self.error is None else None
        rank.journal.log("ended", f"exit code {self._exit_code(self._run_table.lost)}{f': {reason}' if reason else ''}")
        rank.journal.close()
        with rank.limit(STUCK_FILES):
            self._all_written = all([file.close() for file in rank.files])

    def meet(self) -> TrainResult:
        """Wait until all ranks are done or lost. Collective if none is lost."""
        rank, run_table, lost = self._rank, self._run_table, self._wait_for_all()
        result = TrainResult(
            folder=rank.setup.info.folder,
            config=rank.config,
            exit_code=self._exit_code(lost),
            total_steps=run_table.total_steps,
            seconds=rank.position.now_s() - self._began_s,
            mean_return=run_table.overview().mean_return,
            evaluations=tuple(self._trainer.scores),
            stopped=self._trainer.stopping.reason(),
            lost=tuple(lost),
            diverged=tuple(run_table.diverged),
            failed=tuple(run_table.failed),
            unwritten=tuple(run_table.unwritten),
            stuck=run_table.membership.stuck,
            unwritten_transitions=self._unwritten_transitions(lost),
        )
        if not lost and run_table.early:
            # Only the rank that asked knows why.
            with rank.limit(STUCK):
                reasons = self._comm.allgather(result.stopped)
            result = replace(result, stopped=next((one for one in reasons if one != BY_ANOTHER), BY_ANOTHER))
        for callback in self._trainer.events.callbacks:
            with self._too_late_to_fail():
                callback.close()
        return result

    def _unwritten_transitions(self, lost: list[int]) -> int:
        """Those of all ranks. Collective, unless ranks are `lost`: then each rank logs and returns its own."""
        file = self._rank.transitions
        if file is None or not self._run_table.unwritten:
            return 0
        count = file.unwritten_rows(TRANSITIONS)
        if lost:
            if count:
                log.warning("this rank could not write %d of its transitions", count)
            return count
        with self._rank.limit(STUCK):
            return int(self._comm.allreduce(count))

    @contextlib.contextmanager
    def _too_late_to_fail(self) -> Iterator[None]:
        """The others know already how this rank has ended, and count on it to come."""
        try:
            yield
        except Exception as error:
            log.warning("a callback failed after training had ended (%s)", summary(error))

    def _wait_for_all(self) -> list[int]:
        """The ranks that are lost. Where there are none, all have met, and energy and stages are summed."""
        run_table, failed = self._run_table, self.error is not None
        met: list[Request] = []
        next_poll_s = 0.0

        def all_done() -> bool:
            nonlocal next_poll_s
            with self._rank.limit(STUCK):
                run_table.poll()
            # Others may train on for long: this rank speaks for them, and hears signals.
            if (now_s := self._rank.position.now_s()) >= next_poll_s:
                next_poll_s = math.inf
                with self._too_late_to_fail():
                    self._trainer.events.emit_directly("on_poll")
                    next_poll_s = now_s + LOOK_EVERY_S
            self._trainer.stopping.requested()
            return run_table.all_done

        def all_met() -> bool:
            with self._rank.limit(STUCK):
                run_table.poll()
                if run_table.lost:
                    # Even to start a barrier with a dead rank may take for ever.
                    return True
                # The last parameters of this rank have arrived before any rank may free its windows.
                if not met and self._exchange.arrived() and all(one.arrived() for one in self._rank.parts.streams):
                    # A sum has all ranks' parts: it is known to none before the last has come.
                    met.append(self._comm.Iallreduce(*self._summed))
                return bool(met) and bool(met[0].Test())

        with self._rank.limit(STUCK):
            # After an error of a GPU nothing works there, or ever ends: this rank has no last parameters.
            with contextlib.suppress(*[RuntimeError, TimeoutError] if failed else []):
                self._exchange.finish()
            unwritten = not self._all_written or self._rank.checkpointer.failing
            run_table.finish(diverged=self._diverged, failed=failed, unwritten=unwritten)
        # As long as others work and are heard: each of them ends, or falls silent and is lost.
        wait_until(all_done, math.inf)
        with self._rank.limit(STUCK):
            run_table.meet()
        if not wait_until(all_met, 4 * self._rank.config.exchange.neighbour_timeout_s):
            # All are heard, but one does not come: leave as if it were lost.
            return [rank for rank in range(self._comm.size) if rank != self._comm.rank]
        return run_table.lost

    def free(self) -> None:
        """Free windows and simulators. Collective; not to be called if a rank is lost."""
        rank = self._rank
        with rank.limit(STUCK):
            rank.progress_thread.free()
            self._exchange.free()
            self._run_table.free()
            for part in (rank.parts.relay, *rank.parts.streams):
                if part is not None:
                    part.free()
        timeout_s = rank.config.environment.simulator_timeout_s
        complaint = f"simulators do not close within {timeout_s:g} s (--simulator-timeout-s)"
        with rank.setup.watchdog.limit(timeout_s, complaint, renewed=True):
            rank.simulators.close()
