"""--device: whether a rank trains on the CPU or on a GPU, and on which."""

from __future__ import annotations

import logging
import platform
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import nn

from gala_mpi.errors import ConfigError
from gala_mpi.learning.rollout.fused import MOST_PARAMETERS
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.train.assembly.model import Networks
from gala_mpi.train.machine.devices import kernel_fault

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

# They compute much with few parameters.
HEAVY = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.MultiheadAttention)
log = logging.getLogger(__name__)


def device_for(config: TrainConfig, networks: Networks) -> str:
    """Return --device, with "cpu" for "auto" if the networks are small and dense, since a GPU would mostly wait."""
    if not spec_for(config.learner.algorithm).gpus:
        return "cpu"
    if config.run.device != "auto" or config.exchange.delivery == "device":
        return config.run.device
    whole = nn.ModuleList(one for one in networks if one is not None)
    large = sum(parameter.numel() for parameter in whole.parameters()) > MOST_PARAMETERS
    return "auto" if large or any(isinstance(module, HEAVY) for module in whole.modules()) else "cpu"


def choose_device(
    comm: Intracomm, asked: str, trial: Callable[[torch.device], str | None] | None = None
) -> torch.device:
    """Choose this rank's device, spreading a node's ranks over its GPUs. Collective.

    A GPU must run a kernel, and its `trial` must find no error. Otherwise "auto" warns and takes the CPU, and "cuda"
    raises ConfigError.
    """
    node = platform.node()
    local_rank = comm.allgather(node)[: comm.rank].count(node)
    gpus = torch.cuda.device_count() if asked != "cpu" and torch.cuda.is_available() else 0
    gpu = torch.device("cuda", local_rank % max(gpus, 1))
    fault = kernel_fault(gpu.index) if gpus else None
    if gpus and not fault and trial is not None:
        # Streams and graphs are those of the current device.
        torch.cuda.set_device(gpu)
        # Of the ways to a gradient those that add in a fixed order: the same to the bit each time.
        torch.backends.cudnn.deterministic = True
        if cause := trial(gpu):
            fault = (
                f"a trial update on {gpu} {cause}",
                "check its free memory and driver, or try another build of torch",
            )
    reason = f"on {node}, {fault[0]}; fix: {fault[1]}" if fault else ""
    reasons = [one for one in comm.allgather(reason) if one]
    if asked == "auto" and reasons and comm.rank == 0:
        log.warning("%d rank(s) fall back to the CPU: %s", len(reasons), reasons[0])
    if gpus and not fault:
        # What is left for a CPU are copies, and threads that wait for work take it from the simulators'.
        torch.set_num_threads(1)
        return gpu
    if asked == "cuda":
        reason = reason or f"torch finds no GPU on {node}; request one from the scheduler, with a CUDA build of torch"
        raise ConfigError.because("device", f"{reason}; or use --device cpu")
    return torch.device("cpu")
