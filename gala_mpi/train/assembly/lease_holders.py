"""Which ranks renew the lease beside the logging rank."""

from __future__ import annotations

from collections.abc import Sequence

from gala_mpi.gossip.membership.news import standbys_among

HOLDERS_OF_A_NODE = 2


def lease_holders(leaders: Sequence[int]) -> set[int]:
    """Choose the ranks that renew the lease beside the logging rank, given the lowest rank on each rank's node.

    They are on three nodes at most, since a parallel file system passes the file's lock among all nodes that touch it.
    """
    nodes = sorted(set(leaders))
    holders: set[int] = set()
    for node in standbys_among(len(nodes)):
        ranks = [rank for rank, leader in enumerate(leaders) if leader == nodes[node]]
        holders.update(ranks[place] for place in standbys_among(len(ranks))[:HOLDERS_OF_A_NODE])
    return holders
