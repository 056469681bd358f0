"""Exchange of parameters between ranks: topologies, mailboxes, the progress thread between nodes, averaging.

Knows nothing of reinforcement learning. Entry point: `Gossip`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gala_mpi.gossip.consensus import DivergedError
    from gala_mpi.gossip.gossip import Gossip
    from gala_mpi.gossip.traffic import ExchangeCounters

__all__ = ["DivergedError", "ExchangeCounters", "Gossip"]


def __getattr__(name: str) -> Any:
    # Loaded on first use: importing a topology must not start MPI.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.gossip"), name)
