"""An alias of `gala_mpi.gossip.topology`, for programs that import topologies from this path."""

from gala_mpi.errors import ConfigError
from gala_mpi.gossip.topology import HIERARCHICAL, ONE_PEER, TOPOLOGIES, Topology, make_changing_topology, make_topology

__all__ = [
    "HIERARCHICAL",
    "ONE_PEER",
    "TOPOLOGIES",
    "ConfigError",
    "Topology",
    "make_changing_topology",
    "make_topology",
]
