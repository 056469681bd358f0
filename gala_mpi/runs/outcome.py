"""How a start of a run has ended and how many of its steps count, by its lease, checkpoints and metrics."""

from __future__ import annotations

import contextlib
import math
from functools import cached_property, partial
from itertools import islice
from pathlib import Path

from gala_mpi.exit_codes import AT_TIME_LIMIT, EXIT_ERROR, EXIT_HELD, EXIT_OK, EXIT_STOPPED, MEANING
from gala_mpi.runs.checkpoint import CheckpointError, Facts, newest_checkpoints, newest_first, read_facts
from gala_mpi.runs.comparable import stored_setting
from gala_mpi.runs.lease import End
from gala_mpi.runs.reader import RunError, read_header, read_metrics_file
from gala_mpi.runs.run_folder import stored_rank_file
from gala_mpi.runs.stored_steps import Listing, stored_progress
from gala_mpi.runs.summary import summarise_rank, summarise_ranks
from gala_mpi.runs.turns import LONGEST_INTERVAL_S
from gala_mpi.settings.algorithms import ALGORITHMS, spec_for

ENDED = "ended, by a version that did not note how"
KILLED = "killed"
# Each rank records the steps of all. This many are asked, since some may be lost.
RANKS_ASKED = 4
# A policy that is this much training behind the others' would spoil them, so its checkpoint counts as none.
OUTDATED_S = 600.0


class Outcome:
    """What became of a run's last segment, for `status`, `watch` and the report. Files are read on demand.

    Args:
        folder: The run's folder.
        segment: The number of its last start.
        end: What the lease says. It has the exit code EXIT_HELD if the run is running.
        budget: The run's --total-steps.
    """

    def __init__(self, folder: Path, segment: int, end: End, budget: float) -> None:
        self._folder = folder
        self._segment = segment
        self._budget = budget
        self.end = self._completed(end) if end.ended and end.code is None else end

    def _completed(self, end: End) -> End:
        """Add what the first release did not note of a clean exit: the steps, and code 0 if a limit was reached."""
        if not self._checkpoints:
            return end
        # A rank's view of the others lags behind. But it alone has the steps of ranks that were lost.
        steps = max(sum(one.agent_steps for one in self._checkpoints), *(one.total_steps for one in self._checkpoints))
        finished = steps >= self._budget or self._reached_time_limit()
        return End(ended=True, code=EXIT_OK if finished else None, steps=steps)

    @cached_property
    def _checkpoints(self) -> list[Facts]:
        return _last_checkpoints(self._folder)

    @property
    def is_running(self) -> bool:
        """Whether a job holds the run."""
        return self.end.code == EXIT_HELD

    @property
    def was_killed(self) -> bool:
        """Whether the run is over without having noted an end."""
        return not self.end.ended and self.end.code is None

    @property
    def exit_code(self) -> int:
        """The run's own exit code; without one, that of a run to be resumed."""
        return EXIT_STOPPED if self.end.code is None else self.end.code

    @cached_property
    def at_time_limit(self) -> bool:
        """Whether --time-limit-s ended the run before its budget was spent."""
        has_steps_left = self.end.steps is not None and self.end.steps < self._budget
        return self.end.code in AT_TIME_LIMIT and has_steps_left and self._reached_time_limit()

    @property
    def state(self) -> str:
        """The outcome in words."""
        code = self.end.code
        if code is None:
            return KILLED if self.was_killed else ENDED
        return AT_TIME_LIMIT[code] if self.at_time_limit else MEANING.get(code, f"ended with exit code {code}")

    def stopping_signal(self) -> int:
        """Return the number of the signal that stopped the run, by the first rank that recorded one; otherwise 0."""
        if self.end.code != EXIT_STOPPED:
            return 0
        numbers = (rank.stopping_signal for rank in summarise_ranks(self._folder, self._segment))
        return next(filter(None, numbers), 0)

    def count_steps(self) -> int:
        """Count the steps of all ranks; of a killed run, those that a resume would count.

        Raises UsageError for transitions of a newer format.
        """
        end = self.end
        if self.is_running and (recorded := recorded_steps(self._folder, self._segment)):
            return recorded
        if end.steps is None:
            return _counted_steps(self._folder, self._checkpoints)
        if end.code != EXIT_ERROR and not end.unwritten:
            return end.steps
        # After an error, steps under way are stored though the run has not counted them.
        if _stored_steps_count(self._checkpoints):
            return _counted_steps(self._folder, self._checkpoints)
        return min(end.steps, _counted_steps(self._folder, self._checkpoints)) if end.unwritten else end.steps

    def _reached_time_limit(self) -> bool:
        """Compare the last checkpoint with the limit, or the metrics if they were copied without checkpoints."""
        if not self._checkpoints:
            ranks = islice(summarise_ranks(self._folder, self._segment), RANKS_ASKED)
            return any(rank.time_s >= rank.header.until_s for rank in ranks)
        last = max(self._checkpoints, key=lambda one: one.time_s)
        path = stored_rank_file(self._folder, last.rank, last.segment)
        with contextlib.suppress(OSError, RunError, TypeError, OverflowError):
            # The limit counts from the segment's start, which only the metrics record.
            begin_s = read_metrics_file(path, partial(read_header, path)).begin.time_s
            return bool(last.time_s - begin_s >= stored_setting(last.config, "run", "time_limit_s"))
        return False


def recorded_steps(folder: Path, segment: int) -> int:
    """Count the steps of all ranks by a segment's newest metrics; 0 if it has none, or its version recorded none."""
    return max((rank.total_steps for rank in islice(summarise_ranks(folder, segment), RANKS_ASKED)), default=0)


def counted_steps(folder: Path) -> int:
    """Count the steps of all ranks that a resume would count. Raises UsageError for transitions of a newer format."""
    return _counted_steps(folder, _last_checkpoints(folder))


def _counted_steps(folder: Path, checkpoints: list[Facts]) -> int:
    if not checkpoints:
        return 0
    if _stored_steps_count(checkpoints):
        # A checkpoint's total may have steps of other ranks that those never stored.
        return max(sum(one.agent_steps for one in checkpoints), stored_progress(Listing.of(folder)).steps)
    newest = max(checkpoints, key=lambda one: one.update)
    if was_synchronous(newest):
        return newest.agent_steps * newest.size
    oldest_s = max(one.time_s for one in checkpoints) - _outdated_s(newest)
    own = {one.rank: one.agent_steps for one in checkpoints if one.time_s >= oldest_s or is_final(folder, one)}
    return steps_of_checkpoints(own, max(one.total_steps for one in checkpoints), newest.size)


def _stored_steps_count(checkpoints: list[Facts]) -> bool:
    """Return whether the checkpoints' algorithm learns from stored transitions. An unknown one does not."""
    name = stored_setting(checkpoints[0].config, "learner", "algorithm") if checkpoints else None
    return isinstance(name, str) and name in ALGORITHMS and spec_for(name).off_policy


def _last_checkpoints(folder: Path) -> list[Facts]:
    """Read each rank's newest checkpoint of the last segment, the newest first. Damaged ones are left out."""
    readable = []
    for path in newest_first(newest_checkpoints(folder)):
        with contextlib.suppress(CheckpointError):
            readable.append(read_facts(path))
    return [one for one in readable if one.segment == readable[0].segment]


def outdated_after_s(checkpoint_every_s: float | None) -> float:
    """Return the training time by which a gossiping rank's checkpoint may lag the newest, and still be resumed."""
    return max(OUTDATED_S, 2 * (checkpoint_every_s or LONGEST_INTERVAL_S))


def _outdated_s(checkpoint: Facts) -> float:
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        if checkpoint.config["exchange"]["exchange"] != "none":
            return outdated_after_s(checkpoint.config["record"].get("checkpoint_every_s"))
    return math.inf


def steps_of_checkpoints(own: dict[int, int], known: int, size: int) -> int:
    """Count the steps of all ranks by their checkpoints.

    Steps after a checkpoint are lost with its rank, whoever knew of them. Of a rank that left none, all count that any
    other rank knew of.

    Args:
        own: For each rank that left a checkpoint, its own steps in it.
        known: The most steps of all ranks that any checkpoint has.
        size: The number of ranks.
    """
    saved = sum(own.values())
    return saved if len(own) == size else max(known, saved)


def was_synchronous(checkpoint: Facts) -> bool:
    """Return whether a checkpoint was written under all-reduce, where all ranks resume from the newest."""
    return bool(stored_setting(checkpoint.config, "exchange", "exchange") == "allreduce")


def shares_budget(checkpoint: Facts) -> bool:
    """Return whether a checkpoint was written under --budget shared."""
    return bool(stored_setting(checkpoint.config, "run", "budget") == "shared")


def is_final(folder: Path, checkpoint: Facts) -> bool:
    """Return whether a rank ended with the policy of this checkpoint because the whole job was ending.

    The others then only finished their rollouts, which may take minutes. False if the rank's metrics do not show it.
    """
    # With budgets of their own, slower ranks may have learned for most of the run since.
    if shares_budget(checkpoint):
        with contextlib.suppress(OSError, RunError):
            rank = summarise_rank(stored_rank_file(folder, checkpoint.rank, checkpoint.segment))
            return rank.ended_at(checkpoint.update)
    return False
