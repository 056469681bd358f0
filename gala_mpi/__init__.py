"""Actor-learners that average their policies by asynchronous gossip over one-sided MPI.

`train`, `load_policy` and `evaluate` do from Python what the commands do. `Gossip` adds gossip to any PyTorch training
loop. The names in `__all__` are public; all others may change in any version. Importing this package initialises no
MPI, seeds nothing and starts no thread. Calling `train` or using `Gossip` imports `mpi4py.MPI`, which initialises MPI.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gala_mpi.envs.instance import Instance, current_instance
    from gala_mpi.envs.simulators import Episode
    from gala_mpi.envs.solvers.launch import beside_solvers
    from gala_mpi.errors import ConfigError, UsageError
    from gala_mpi.evaluation.api import Evaluation, TrainedPolicy, evaluate, load_policy
    from gala_mpi.gossip.consensus import DivergedError
    from gala_mpi.gossip.gossip import Gossip
    from gala_mpi.gossip.node_gossip import NodeGossip
    from gala_mpi.gossip.topology import Topology, make_changing_topology, make_topology
    from gala_mpi.mpi.collective import DisagreementError
    from gala_mpi.mpi.room import NoRoomError
    from gala_mpi.settings import TrainConfig
    from gala_mpi.settings.files import load_preset
    from gala_mpi.signals import Signal, Signals
    from gala_mpi.train.api import train
    from gala_mpi.train.callbacks import Callback, TrainingState
    from gala_mpi.train.result import Score, TrainingError, TrainingInterrupted, TrainResult

__version__ = "0.4.0"
__all__ = [
    "Callback",
    "ConfigError",
    "DisagreementError",
    "DivergedError",
    "Episode",
    "Evaluation",
    "Gossip",
    "Instance",
    "NoRoomError",
    "NodeGossip",
    "Score",
    "Signal",
    "Signals",
    "Topology",
    "TrainConfig",
    "TrainResult",
    "TrainedPolicy",
    "TrainingError",
    "TrainingInterrupted",
    "TrainingState",
    "UsageError",
    "__version__",
    "beside_solvers",
    "current_instance",
    "evaluate",
    "load_policy",
    "load_preset",
    "make_changing_topology",
    "make_topology",
    "train",
]
# Loaded when it is first asked for: a topology needs neither torch nor MPI.
_HOME = {
    "Callback": "train.callbacks",
    "ConfigError": "errors",
    "DisagreementError": "mpi.collective",
    "DivergedError": "gossip.consensus",
    "Episode": "envs.simulators",
    "Evaluation": "evaluation.api",
    "Gossip": "gossip.gossip",
    "Instance": "envs.instance",
    "NoRoomError": "mpi.room",
    "NodeGossip": "gossip.node_gossip",
    "Score": "train.result",
    "Signal": "signals",
    "Signals": "signals",
    "Topology": "gossip.topology",
    "TrainConfig": "settings",
    "TrainResult": "train.result",
    "TrainedPolicy": "evaluation.api",
    "TrainingError": "train.result",
    "TrainingInterrupted": "train.result",
    "TrainingState": "train.callbacks",
    "UsageError": "errors",
    "beside_solvers": "envs.solvers.launch",
    "current_instance": "envs.instance",
    "evaluate": "evaluation.api",
    "load_policy": "evaluation.api",
    "load_preset": "settings.files",
    "make_changing_topology": "gossip.topology",
    "make_topology": "gossip.topology",
}


def __getattr__(name: str) -> Any:
    if name in ("gossip", "train"):
        return importlib.import_module(f"{__name__}.{name}")
    if name not in _HOME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_HOME[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
