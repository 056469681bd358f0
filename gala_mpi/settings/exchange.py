"""The section [exchange]: settings of the exchange between ranks."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gala_mpi.errors import at_home
from gala_mpi.settings.ranges import above_zero, at_least


@dataclass(frozen=True, kw_only=True)
class ExchangeConfig:
    """How ranks share what they learn."""

    exchange: Literal["gossip", "allreduce", "none"] = "gossip"
    """gossip: average whole policies with neighbours, without waiting; allreduce: average gradients over all ranks at
    every update (synchronous); none: independent agents."""
    topology: str = "auto"
    """Communication graph for gossip: auto, another name that `gala-mpi topology --help` lists, or the path of an edge
    list. auto is ring for up to 8 ranks. For more it is hierarchical if several nodes have several ranks each, else
    one-peer-exponential. `gala-mpi topology` describes and draws each topology."""
    max_staleness: int | None = None
    """A rank waits for a neighbour after this many updates without a message from it. 0: it waits at every update.
    None: it never waits. If the topology changes from update to update, a message from any neighbour counts."""
    neighbour_timeout_s: float = 60.0
    """A neighbour counts as lost after this many seconds without a message. During training no rank waits longer than
    twice this for another."""
    wire: Literal["float32", "bfloat16", "float16"] = "float32"
    """Number format of the parameters in messages to neighbours."""
    delivery: Literal["auto", "inline", "background", "device"] = "auto"
    """How messages are sent. inline: the learner sends them itself, within a node through shared memory;
    background: a progress thread sends them; auto: inline to neighbours on the same node, background to others;
    device: as auto, but from GPU to GPU within a node. device has not been tried on a GPU yet."""
    on_divergence: Literal["adopt", "stop"] = "adopt"
    """What a rank does if its parameters are no longer finite. adopt: it takes a neighbour's parameters; stop:
    it ends its part of the run. It never sends such parameters."""

    def __post_init__(self) -> None:
        if self.topology.startswith("~"):
            object.__setattr__(self, "topology", str(at_home("topology", Path(self.topology))))
        at_least(self, 0, "max_staleness")
        above_zero(self, "neighbour_timeout_s")
