"""What metrics and checkpoints say of how far a run or a rank has come, where the lease does not. Local."""

from __future__ import annotations

import contextlib
import json
import math
import signal
from collections.abc import Callable, Iterator
from itertools import takewhile
from pathlib import Path

from gala_mpi.exit_codes import AT_TIME_LIMIT, EXIT_ERROR, EXIT_OK, MEANING
from gala_mpi.runs.checkpoint import (
    CheckpointError,
    CheckpointFolder,
    Facts,
    newest_first,
    ranks_with_checkpoints,
    read_facts,
)
from gala_mpi.runs.lease import End
from gala_mpi.runs.run_folder import ranks_with_metrics, stored_rank_file
from gala_mpi.runs.turns import LONGEST_INTERVAL_S
from gala_mpi.settings.algorithms import ALGORITHMS, spec_for

ENDED = "ended, by a version that did not note how"
# Each rank records the steps of all. So many are asked, as some may be lost.
ASKED = 4
# More than a rank records between its last checkpoint and its end.
LAST_EVENTS = 64
# Of training. A policy that is so far behind the others' would spoil them, so its checkpoint counts as none.
OUTDATED_S = 600.0


def checkpointed_steps(folder: Path) -> int:
    """Steps of all ranks at the newest checkpoint of any rank; 0 without one."""
    return next((facts.total_steps for facts in _newest_facts(folder)), 0)


def _surviving_steps(facts: Facts, checkpointed: Callable[[], int], stored: Callable[[], int]) -> int:
    """Have this checkpoint's algorithm choose how its steps are counted. Those of an unknown one are checkpointed."""
    learner = facts.config.get("learner")
    name = learner.get("algorithm") if isinstance(learner, dict) else None
    if not isinstance(name, str) or name not in ALGORITHMS:
        return checkpointed()
    return spec_for(name).surviving_steps(checkpointed, stored)


def counted_steps(folder: Path) -> int:
    """Steps of all ranks that a resume would count: those of the checkpoints, and any that are stored and count.

    Raises UsageError for transitions of a newer format.
    """
    last = _last_checkpoints(folder)
    if not last:
        return 0
    return _surviving_steps(last[0], lambda: _resumed_steps(folder, last), lambda: _stored_steps(folder, last))


def _stored_steps(folder: Path, last: list[Facts]) -> int:
    """Steps of all ranks that the `last` checkpoint of each or the stored transitions hold."""
    # h5py is slow to import.
    from gala_mpi.runs.stored_steps import Listing, stored_progress

    # A checkpoint's total may have steps of other ranks that those never stored.
    saved = sum(facts.agent_steps for facts in last)
    return max(saved, stored_progress(Listing.of(folder)).steps)


def _resumed_steps(folder: Path, last: list[Facts]) -> int:
    """Steps of all ranks that a resume takes from the `last` checkpoint of each."""
    newest = max(last, key=lambda facts: facts.update)
    if was_synchronous(newest):
        return newest.agent_steps * newest.size
    oldest_s = max(facts.time_s for facts in last) - _outdated_s(newest)
    own = {facts.rank: facts.agent_steps for facts in last if facts.time_s >= oldest_s or is_final(folder, facts)}
    return steps_of_checkpoints(own, max(facts.total_steps for facts in last), newest.size)


def outdated_after_s(checkpoint_every_s: float | None) -> float:
    """The training time by which a gossiping rank's checkpoint may lag the newest, and still be resumed."""
    return max(OUTDATED_S, 2 * (checkpoint_every_s or LONGEST_INTERVAL_S))


def _outdated_s(facts: Facts) -> float:
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        if facts.config["exchange"]["exchange"] != "none":
            return outdated_after_s(facts.config["record"].get("checkpoint_every_s"))
    return math.inf


def steps_of_checkpoints(own: dict[int, int], known: int, size: int) -> int:
    """The steps that count of `size` ranks, of which some left checkpoints of their `own` steps, by rank.

    Steps after a checkpoint are lost with its rank, whoever knew of them. Of a rank that left none, all count that
    were `known` to any.
    """
    saved = sum(own.values())
    return saved if len(own) == size else max(known, saved)


def was_synchronous(facts: Facts) -> bool:
    """Whether this checkpoint was written under all-reduce, where all ranks resume from the newest."""
    return isinstance(exchange := facts.config.get("exchange"), dict) and exchange.get("exchange") == "allreduce"


def steps_at_end(end: End, folder: Path) -> int:
    """The steps that count of a run that has ended, or was killed. Raises UsageError as `counted_steps` does."""
    if end.steps is None:
        return counted_steps(folder)
    if end.code != EXIT_ERROR and not end.unwritten:
        return end.steps
    reported = end.steps

    def checkpointed() -> int:
        return min(reported, counted_steps(folder)) if end.unwritten else reported

    last = _last_checkpoints(folder)
    if not last:
        return checkpointed()
    # After an error, steps under way are stored though the run has not counted them.
    return _surviving_steps(last[0], checkpointed, lambda: _stored_steps(folder, last))


def state_at_end(end: End, folder: Path, total_steps: int) -> str:
    """In words, how a run has ended that was not killed."""
    if end.code is None:
        return ENDED
    if end.code in AT_TIME_LIMIT and end.steps is not None and end.steps < total_steps:
        last = _last_checkpoints(folder)
        if last and _reached_time_limit(folder, max(last, key=lambda facts: facts.time_s)):
            return AT_TIME_LIMIT[end.code]
    return MEANING.get(end.code, f"ended with exit code {end.code}")


def recorded_steps(folder: Path, segment: int) -> int:
    """Steps of all ranks by the newest metrics of a segment; 0 if it has none, or its version recorded none."""
    # h5py is slow to import.
    from gala_mpi.runs.reader import RunError, last_rows, read_file

    found = [0]
    with contextlib.suppress(OSError):
        for rank in ranks_with_metrics(folder, segment)[:ASKED]:
            with contextlib.suppress(RunError):
                path = stored_rank_file(folder, rank, segment)
                rows, _ = read_file(path, lambda file: last_rows(file, "progress", ("total_steps",), 2))
                found += rows["total_steps"].tolist()
    return int(max(found))


def completed(end: End, folder: Path, total_steps: int) -> End:
    """`end`, with what a clean exit left unrecorded: the steps, and exit code 0 if a limit was reached."""
    if not end.ended or end.code is not None:
        return end
    last = _last_checkpoints(folder)
    if not last:
        return end
    # A rank's view of the others lags behind. But it alone has the steps of ranks that were lost.
    steps = max(sum(facts.agent_steps for facts in last), *(facts.total_steps for facts in last))
    finished = steps >= total_steps or _reached_time_limit(folder, max(last, key=lambda facts: facts.time_s))
    return End(ended=True, code=EXIT_OK if finished else None, steps=steps)


def shares_budget(facts: Facts) -> bool:
    """Whether this checkpoint was written under --budget shared."""
    return isinstance(run := facts.config.get("run"), dict) and run.get("budget") == "shared"


def is_final(folder: Path, facts: Facts) -> bool:
    """Whether a rank ended with the policy of this checkpoint because the whole job was ending.

    The others then only finished their rollouts, which may take minutes. False if the rank's metrics do not show it.
    """
    # h5py is slow to import.
    from gala_mpi.runs.growing_file import left_open
    from gala_mpi.runs.reader import RunError, last_rows, read_file

    # With budgets of their own, slower ranks may have learned for most of the run since.
    shared = shares_budget(facts)
    path = stored_rank_file(folder, facts.rank, facts.segment)
    with contextlib.suppress(OSError, RunError):
        if shared and path.is_file() and not left_open(path):
            rows, _ = read_file(path, lambda file: last_rows(file, "events", ("kind", "update"), LAST_EVENTS))
            since = dict(takewhile(lambda row: row[0] != b"checkpoint", reversed(rows.tolist())))
            return since.get(b"ended") == facts.update and b"diverged" not in since
    return False


def stopping_signal(folder: Path, segment: int) -> int:
    """The number of the signal that stopped a segment, by the first rank that recorded one; else 0."""
    # h5py is slow to import.
    from gala_mpi.runs.reader import RunError, last_rows, read_file

    with contextlib.suppress(OSError):
        for rank in ranks_with_metrics(folder, segment):
            with contextlib.suppress(RunError):
                path = stored_rank_file(folder, rank, segment)
                rows, _ = read_file(path, lambda file: last_rows(file, "events", ("kind", "text"), LAST_EVENTS))
                name = dict(rows.tolist()).get(b"signal", b"").decode(errors="replace")
                if name in signal.Signals.__members__:
                    return signal.Signals[name].value
    return 0


def _newest_facts(folder: Path) -> Iterator[Facts]:
    """The facts of each rank's newest checkpoint, if it can be read; newest first."""
    for path in _newest_of_each_rank(folder):
        with contextlib.suppress(CheckpointError):
            yield read_facts(path)


def _last_checkpoints(folder: Path) -> list[Facts]:
    """Those of them that are of the last segment."""
    found = list(_newest_facts(folder))
    return [facts for facts in found if facts.segment == found[0].segment]


def _newest_of_each_rank(folder: Path) -> list[Path]:
    """Newest first: the checkpoint of a lost rank may be far older than the others."""
    paths: list[Path] = []
    for rank in ranks_with_checkpoints(folder):
        with contextlib.suppress(CheckpointError, OSError):
            paths += CheckpointFolder(folder, rank).newest_first()[:1]
    return newest_first(paths)


def _reached_time_limit(folder: Path, facts: Facts) -> bool:
    """The limit counts from the segment's start, which only the metrics record."""
    # Rarely needed, and h5py is slow to import.
    from gala_mpi.runs.growing_file import growing_file

    with contextlib.suppress(OSError, KeyError, TypeError, ValueError, RuntimeError):
        limit_s = float(facts.config["run"]["time_limit_s"])
        with growing_file(stored_rank_file(folder, facts.rank, facts.segment)) as (file, _):
            begin_s = float(json.loads(file.attrs["resumed"])["time_s"]) if "resumed" in file.attrs else 0.0
        return facts.time_s - begin_s >= limit_s
    return False
