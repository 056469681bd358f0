"""Whether those that are left of a topology are one graph, and the ring that makes them one."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from gala_mpi.gossip.topology import Topology


def ring_neighbours(
    topology: Topology, rank: int, gone: npt.NDArray[np.bool_], leaders: Sequence[int]
) -> tuple[int | None, int | None]:
    """Return the ranks before and after this one in the ring of survivors, where the topology does not serve.

    Either is None if the survivors are strongly connected without the ring, or if the edge is the topology's own.

    Args:
        topology: The graph of all ranks.
        rank: This rank.
        gone: For each rank, whether it is lost or has finished.
        leaders: The lowest rank of each rank's node. The ring goes node by node, however ranks are placed.
    """
    ring = np.argsort(leaders, kind="stable")
    ring = ring[~gone[ring] | (ring == rank)]
    if len(ring) == 1 or is_one_graph(topology, gone, rank):
        return None, None
    place = int(np.flatnonzero(ring == rank)[0])
    before = int(ring[place - 1])
    after = int(ring[(place + 1) % len(ring)])
    return (
        None if before in topology.in_neighbours(rank) else before,
        None if after in topology.out_neighbours(rank) else after,
    )


def is_one_graph(topology: Topology, gone: npt.NDArray[np.bool_], rank: int) -> bool:
    """Return whether the ranks that are not `gone` are strongly connected. `rank` counts as one of them.

    This takes time of all their edges, but ends as soon as all are reached.
    """
    there = ~gone
    there[rank] = True
    return all(_reached(there, rank, ask) for ask in (topology.out_neighbours, topology.in_neighbours))


def _reached(there: npt.NDArray[np.bool_], rank: int, ask: Callable[[int], Sequence[int]]) -> bool:
    left = there.copy()
    left[rank] = False
    waiting = [rank]
    missing = int(left.sum())
    while waiting and missing:
        for other in ask(waiting.pop()):
            if left[other]:
                left[other] = False
                missing -= 1
                waiting.append(other)
    return not missing
