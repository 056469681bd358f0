"""Agreement among ranks: on errors, on their arguments, on their groups, and on ending the job."""

from __future__ import annotations

import hashlib
import math
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NoReturn, Self, TypeVar, cast

from gala_mpi import _native
from gala_mpi.base.errors import ConfigError, UsageError
from gala_mpi.base.units import spans
from gala_mpi.base.user_code import kind_and_text, summary
from gala_mpi.mpi.waiting import wait_until

if TYPE_CHECKING:
    from types import TracebackType

    from mpi4py.MPI import Intracomm


def groups(leaders: Sequence[int], size: int) -> list[list[int]]:
    """Divide all ranks into groups of `size`, each on one node as far as that can be.

    `size` must divide the number of ranks, and `leaders[r]` is the lowest rank on the node of rank r. The ranks left
    over on each node form groups across nodes. Each group is sorted, and groups are sorted by their first rank.
    """
    whole: list[int] = []
    rest: list[int] = []
    for node in dict.fromkeys(leaders):
        ranks = [rank for rank, other in enumerate(leaders) if other == node]
        full = len(ranks) // size * size
        whole += ranks[:full]
        rest += ranks[full:]
    ranks = whole + rest
    return sorted(sorted(ranks[start : start + size]) for start in range(0, len(ranks), size))


def part(comm: Intracomm, size: int) -> tuple[Intracomm, Intracomm]:
    """Return this rank's group of `size`, and the ranks that have the same place in theirs. Collective.

    Among the groups' first ranks, rank 0 is the job's.
    """
    # Imported late, since it starts MPI.
    from gala_mpi.mpi.window import node_leaders

    all_groups = groups(node_leaders(comm), size)
    number = next(number for number, ranks in enumerate(all_groups) if comm.rank in ranks)
    place = all_groups[number].index(comm.rank)
    return cast("Intracomm", comm.Split(number, place)), cast("Intracomm", comm.Split(place, number))


T = TypeVar("T")
GRACE_S = 1.0
# The most different errors that one message lists.
MOST_LISTED = 8


class DisagreementError(UsageError, ValueError):
    """Some rank's arguments are unusable, or differ from those of the others. Raised on all ranks."""


class RankFailureError(Exception):
    """Some ranks have failed. Raised on all ranks; on a failed one, its exception is the cause."""

    def __init__(self, ranks: list[int]) -> None:
        super().__init__(f"failed: {spans(ranks)}")


def sleeping_barrier(comm: Intracomm) -> None:
    """Sleep until all ranks have come. Collective. Only a watchdog limits the wait, as with a blocking call.

    MPI's blocking calls spin, and so take the cores from the ranks and simulators that still work.
    """
    wait_until(comm.Ibarrier().Test, math.inf)


def on_all_ranks(comm: Intracomm, make: Callable[[], T]) -> T:
    """Call `make` on every rank, and return this rank's result if it succeeds on all. Collective.

    Otherwise all ranks raise the same error: one UsageError that joins those of all ranks, or RankFailureError if a
    rank raised anything else. That exception is the cause only on the first rank that had it, so it is reported once.
    An MPI error is raised at once, since the other ranks may be unreachable.
    """
    made: list[T] = []
    refusal: tuple[str, int, bool] | None = None
    failure: Exception | None = None
    try:
        made.append(make())
    except UsageError as error:
        refusal = str(error), error.exit_code, isinstance(error, ConfigError)
    except Exception as error:
        if hasattr(error, "Get_error_class"):
            raise
        failure = error
    sleeping_barrier(comm)
    outcomes = comm.allgather((refusal, None if failure is None else summary(failure)))
    failures = [text for _, text in outcomes]
    if failed := [rank for rank, text in enumerate(failures) if text is not None]:
        raise RankFailureError(failed) from (failure if failures.index(failures[comm.rank]) == comm.rank else None)
    if refused := {rank: one for rank, (one, _) in enumerate(outcomes) if one is not None}:
        _, code, of_setting = next(iter(refused.values()))
        everyones = ConfigError.because("", "") if of_setting else UsageError()
        everyones.args = (_in_one({rank: one[0] for rank, one in refused.items()}),)
        everyones.exit_code = code
        raise everyones
    return made[0]


def on_first_rank(comm: Intracomm, make: Callable[[], T]) -> T:
    """Call `make` on rank 0 alone, and return its result on all ranks. Collective. Raises as `on_all_ranks` does."""
    result: T = comm.bcast(on_all_ranks(comm, lambda: make() if comm.rank == 0 else None))
    return result


def first_failure(comm: Intracomm, failure: str) -> str:
    """Return the `failure` of the lowest rank that has one, or an empty string. Collective."""
    return next(filter(None, comm.allgather(failure)), "")


def _in_one(texts: dict[int, str]) -> str:
    """Join the ranks' messages: each text once, with its ranks if they differ."""
    whose: dict[str, list[int]] = {}
    for rank, text in texts.items():
        whose.setdefault(text, []).append(rank)
    if len(whose) == 1:
        return next(iter(whose))
    parts = [f"{spans(ranks)}: {text}" for text, ranks in whose.items()]
    return "; ".join(
        [*parts[:MOST_LISTED], *([f"and {len(parts) - MOST_LISTED} others"] if len(parts) > MOST_LISTED else [])]
    )


def alike_on_all_ranks(comm: Intracomm, make: Callable[[], tuple[T, dict[str, object]]]) -> T:
    """Return the first result of `make`, if the facts that it gives second are the same on all ranks. Collective.

    Raises DisagreementError on all ranks if one raised anything but an error of MPI's, or if a fact differs.
    """
    made: list[T] = []
    refusal: str | None = None
    failure: Exception | None = None
    facts: dict[str, object] = {}
    try:
        result, facts = make()
        made.append(result)
    except (ValueError, UsageError) as error:
        refusal = str(error)
    except Exception as error:
        if hasattr(error, "Get_error_class"):
            raise
        refusal = kind_and_text(error)
        failure = error
    # Gather only digests, which stay small with many ranks. The facts are sent only if they differ.
    digest = hashlib.blake2b(repr(facts).encode(), digest_size=8).digest()
    outcomes = comm.allgather((refusal, digest))
    for rank, (problem, _) in enumerate(outcomes):
        if problem is not None:
            raise DisagreementError(f"rank {rank}: {problem}") from failure
    if any(other != outcomes[0][1] for _, other in outcomes):
        all_facts = comm.allgather(facts)
        for name, value in all_facts[0].items():
            for rank, others in enumerate(all_facts):
                if others[name] != value:
                    raise DisagreementError(
                        f"{name} must be the same on all ranks: {value!r} on rank 0, {others[name]!r} on rank {rank}"
                    )
    return made[0]


def leave(code: int, *, is_logging_rank: bool) -> NoReturn:
    """End the job without ranks that are lost: no collective call, MPI_Finalize included, would return.

    Every surviving rank calls it, once its files are closed.
    """
    from gala_mpi.mpi.window import abort

    sys.stdout.flush()
    sys.stderr.flush()
    # The logging rank aborts the job, which also ends lost processes that still exist. It pauses first, since a
    # launcher may drop output that it has not forwarded. The other ranks abort only if that fails.
    time.sleep(GRACE_S if is_logging_rank else 10 * GRACE_S)
    # End the process even if the abort hangs on a lock that a dead rank left.
    ending = threading.Timer(10 * GRACE_S, _native.exit_rank, (code,))
    ending.daemon = True
    ending.start()
    abort(code)
    _native.exit_rank(code)


class ClosedTogether(ABC):
    """A context manager that closes collectively, except after an error, when other ranks may never join."""

    @abstractmethod
    def close(self) -> None:
        """End it. Collective."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
