"""When a rank's training ends: its budget, its time limit, and requests from signals, callbacks and other ranks."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from gala_mpi.units import spans

if TYPE_CHECKING:
    from gala_mpi.train.rank import Rank
    from gala_mpi.train.signals import StopRequest

BY_ANOTHER = "another rank asked for it"


class Stopping:
    """Making it is collective. All else is local: other ranks learn of a request with this rank's next heartbeat."""

    def __init__(self, rank: Rank, stop: StopRequest) -> None:
        self._rank, self._stop, self._run_table = rank, stop, rank.parts.run_table
        self._run, self._size = rank.config.run, rank.setup.comm.size
        # Ranks in step, and a rank alone, count for themselves: no step more than needed, the same in every run.
        self._counts_alone = self._run.budget == "per-rank" or rank.parts.exchange.synchronous or self._size == 1
        self._passed_on = False
        self._early: str | None = None
        self.before_training = bool(rank.setup.comm.allreduce(stop.reason is not None))
        """Whether some rank was asked to stop during start-up; the same on all ranks."""
        if self.before_training:
            self._run_table.ask_all_to_stop()

    def progress(self) -> float:
        """Share of the budget that is spent, without the update under way."""
        own = self._rank.position.agent_steps
        if self._counts_alone:
            return own * self._size / self._run.total_steps
        # The other ranks are taken to be as far into theirs.
        under_way = max(self._run_table.own_steps - own, 0) * self._size
        return max(self._run_table.total_steps - under_way, 0) / self._run.total_steps

    def covered(self) -> bool:
        """Whether other ranks will spend the budget with the rollouts that they are in, so this one need begin none."""
        rank = self._rank
        if self._counts_alone or rank.position.under_way or not rank.parts.algorithm.saves_partial_rollout:
            return False
        batch = rank.simulators.count * rank.config.learner.rollout_steps
        left = self._run.total_steps - self._run_table.total_steps
        return left < batch * self._size and self._run_table.steps_to_come(batch) >= left

    def requested(self) -> bool:
        """Whether the run was asked to stop, here or on another rank."""
        stop = self._stop
        if self._rank.setup.lease.lost:
            stop("another start has the run's folder")
        if stop.reason and not self._passed_on:
            self._passed_on = True
            self._rank.journal.log("signal", stop.reason)
            self._run_table.ask_all_to_stop()
        return self._run_table.stop_requested

    def wanted(self) -> bool:
        """Whether this rank is to end before its budget is spent."""
        limit_s = self._run.time_limit_s or math.inf
        return self.requested() or self._rank.position.now_s() - self._rank.origin.time_s >= limit_s

    def finish_early(self, reason: str) -> None:
        """Have all ranks end a run that needs no more training."""
        if self._early is None:
            self._early = reason
            self._rank.journal.log("stopped", reason)
            self._run_table.ask_all_to_stop(early=True)

    @property
    def complete(self) -> bool:
        """Whether the budget is spent, and no update was left unfinished."""
        return self._run_table.total_steps >= self._run.total_steps and not self._run_table.interrupted

    def reason(self) -> str | None:
        """Why the run ended before its budget was spent; None if it did not, or by its time limit."""
        # Who ends by an error asks all others to stop: the error is the reason, on whichever rank this is said.
        if failed := self._run_table.failed:
            return f"{spans(failed)} ended by an error"
        # A signal may come while the last ones finish: there is nothing left to go on with.
        if self.complete:
            return None
        own = self._early if self._run_table.early else self._stop.reason
        return own or (BY_ANOTHER if self._run_table.stop_requested else None)
