"""The ranks of a job in groups of one size, each on one node as far as that can be."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def groups(leaders: Sequence[int], size: int) -> list[list[int]]:
    """Divide all ranks into groups of `size`, each on one node as far as that can be.

    `size` divides the number of ranks, and `leaders[r]` is the lowest rank on the node of rank r. What is left over on
    several nodes makes groups together. Ranks ascend in a group, and groups by their first.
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
    # Not at the top: that import starts MPI.
    from gala_mpi.mpi.window import node_leaders

    all_groups = groups(node_leaders(comm), size)
    number = next(number for number, ranks in enumerate(all_groups) if comm.rank in ranks)
    place = all_groups[number].index(comm.rank)
    return cast("Intracomm", comm.Split(number, place)), cast("Intracomm", comm.Split(place, number))
