"""Communication graphs and their mixing weights. Needs neither torch nor MPI."""

from gala_mpi.gossip.topology.topology import (
    HIERARCHICAL,
    TOPOLOGIES,
    Topology,
    called,
    make_changing_topology,
    make_topology,
    mixing_weights,
    warning_of,
    with_edges,
)

__all__ = [
    "HIERARCHICAL",
    "TOPOLOGIES",
    "Topology",
    "called",
    "make_changing_topology",
    "make_topology",
    "mixing_weights",
    "warning_of",
    "with_edges",
]
