"""Agreement among ranks on what went wrong: each error is told once, and none is left out. Threads stand for ranks."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

from gala_mpi.base.errors import UsageError
from gala_mpi.mpi import waiting
from gala_mpi.mpi.collective import RankFailureError, on_all_ranks


class Comm:
    """One of `size` ranks that call `allgather` together."""

    def __init__(self, rank: int, barrier: threading.Barrier, board: dict[int, Any]) -> None:
        self.rank, self._barrier, self._board = rank, barrier, board

    def Ibarrier(self):
        self._board[self.rank] = None
        return SimpleNamespace(Test=lambda: len(self._board) == self._barrier.parties)

    def allgather(self, value: Any) -> list[Any]:
        self._board[self.rank] = value
        self._barrier.wait()
        return [self._board[rank] for rank in range(self._barrier.parties)]


def errors(size: int, make: Callable[[int], object]) -> list[Exception]:
    """What `on_all_ranks` raises on each rank."""
    barrier, board = threading.Barrier(size), {}  # type: ignore[var-annotated]

    def rank(number: int) -> Exception:
        try:
            on_all_ranks(Comm(number, barrier, board), lambda: make(number))  # type: ignore[arg-type]
        except (UsageError, RankFailureError) as error:
            return error
        raise AssertionError("nothing was raised")

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(rank, range(size)))


def refuse(text: str) -> object:
    raise UsageError(text)


def fail(text: str) -> object:
    raise ValueError(text)


def test_what_all_ranks_refuse_is_said_once_and_what_differs_with_whose_it_is() -> None:
    assert {str(error) for error in errors(3, lambda _: refuse("no data"))} == {"no data"}
    found = errors(4, lambda rank: rank or refuse("no data") if rank < 2 else refuse("no disk"))
    assert {str(error) for error in found} == {"rank 0: no data; ranks 2-3: no disk"}
    many = str(errors(12, lambda rank: refuse(f"no disk {rank}"))[0])
    assert many.endswith("rank 7: no disk 7; and 4 others")


def test_of_ranks_that_fail_alike_the_first_alone_has_something_to_tell() -> None:
    found = errors(4, lambda rank: fail("empty" if rank != 2 else "full"))
    assert [str(error) for error in found] == ["failed: ranks 0-3"] * 4
    assert [str(error.__cause__) for error in found] == ["empty", "None", "full", "None"]


def test_a_rank_that_is_done_sleeps_while_another_works(monkeypatch):
    slept = threading.Event()
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: slept.set()))
    found = errors(2, lambda rank: rank or refuse("the other slept" if slept.wait(60) else "the other spun"))
    assert {str(error) for error in found} == {"the other slept"}
