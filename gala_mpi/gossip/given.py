"""What an exchange is given: a model, a topology and options, checked on each rank, and the same on all."""

from __future__ import annotations

import hashlib
import math
import operator
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt

from gala_mpi.gossip.flat import Flat, FlatArray
from gala_mpi.gossip.moments import NONE, Moments, check_moments
from gala_mpi.gossip.topology import TOPOLOGIES, Topology
from gala_mpi.gossip.topology.shared_topology import known_here
from gala_mpi.gossip.traffic import WIRES
from gala_mpi.self_check import check_kernels

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm
    from torch import Tensor, nn

    from gala_mpi.gossip.cuda.driver import Device

ALLOWED = {
    "wire": WIRES,
    "delivery": ("auto", "inline", "background", "device"),
    "on_divergence": ("adopt", "stop"),
}


def share_parameters(flat: Flat, comm: Intracomm, model: object = None) -> None:
    """Give every rank the parameters of rank 0, frozen ones too, and the `model`'s buffers. Collective.

    A buffer that some rank lacks, or has in another shape or type, stays each rank's own.
    """
    comm.Bcast(flat.host(), root=0)
    flat.store_host()
    buffers = _dense_buffers(model)
    layout = {(name, tuple(one.shape), str(one.dtype)) for name, one in buffers.items()}
    common = comm.allreduce(layout, operator.and_)
    shared = [*flat.given_once, *(buffers[name] for name, _, _ in sorted(common))]
    if not shared:
        return
    import torch

    for tensor in shared:
        # A fresh vector can be viewed as bytes, whatever the tensor's strides.
        values = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu").copy_(tensor.detach().flatten())
        own = values.view(torch.uint8).clone()
        comm.Bcast(values.view(torch.uint8).numpy(), root=0)
        # An expanded tensor cannot be written to, and is the same on all ranks as a rule.
        if not own.equal(values.view(torch.uint8)):
            tensor.detach().copy_(values.view(tensor.shape))


def _dense_buffers(model: object) -> dict[str, Tensor]:
    if not hasattr(model, "named_buffers"):
        return {}
    import torch

    return {
        name: buffer
        for name, buffer in model.named_buffers()
        if type(buffer) is torch.Tensor
        and buffer.layout == torch.strided
        and not (buffer.is_meta or buffer.is_quantized or buffer.is_nested)
    }


def check_arguments(
    model: nn.Module | npt.NDArray[np.float32] | Flat,
    topology: str | Topology,
    comm: Intracomm,
    options: dict[str, object],
    moments: Moments = NONE,
) -> tuple[tuple[Flat, Topology | None], dict[str, object]]:
    """Check the arguments of `Gossip`. Return the flat parameters and the graph, and what all ranks must share.

    Args:
        model: What is averaged.
        topology: A graph, its name, or the path of an edge list.
        comm: The ranks, to which nothing is sent.
        options: The other arguments by name.
        moments: The statistics that go with the parameters.

    Raises:
        ValueError: If an argument cannot be used; ConfigError for an unknown topology.
    """
    check_kernels(learning=False)
    for name, allowed in ALLOWED.items():
        if options[name] not in allowed:
            raise ValueError(f"{name}: invalid value {options[name]!r}; expected one of {', '.join(allowed)}")
    staleness = options["max_staleness"]
    timeout_s = options["neighbour_timeout_s"]
    if staleness is not None and not (isinstance(staleness, int) and staleness >= 0):
        raise ValueError(f"max_staleness: invalid value {staleness!r}; expected None or an integer of at least 0")
    if not (isinstance(timeout_s, int | float) and 0 < timeout_s < math.inf):
        raise ValueError(f"neighbour_timeout_s: invalid value {timeout_s!r}; expected a number above 0")
    if not isinstance(topology, str | Topology):
        what = "make_changing_topology makes one of a function" if callable(topology) else "or a Topology"
        raise ValueError(f"topology: invalid value {topology!r}; expected a name, the path of an edge list, {what}")
    graph = known_here(topology, comm) if isinstance(topology, str) else topology
    if graph is not None and graph.size != comm.size:
        raise ValueError(f"topology: {graph.name!r} has {graph.size} ranks, but the communicator has {comm.size}")
    from_file = isinstance(topology, str) and topology not in TOPOLOGIES
    flat = as_flat(model)
    check_moments(moments)
    facts = {
        **layout_facts(flat),
        "the shape of moments": moments.shape,
        "topology": topology if isinstance(topology, str) else topology.name,
        "the edges of the topology (digest)": "as rank 0 reads them" if from_file or graph is None else graph.digest,
    }
    return (flat, graph), facts | options


def layout_facts(flat: Flat) -> dict[str, object]:
    """Return what ranks must share of what is averaged."""
    return {
        "the number of trained parameters": flat.size,
        "the layout of the model's parameters (digest)": _digest(flat.layout),
    }


def as_flat(model: nn.Module | npt.NDArray[np.float32] | Flat) -> Flat:
    """Return what is averaged of it. Raises ValueError for what cannot be."""
    if isinstance(model, np.ndarray):
        return FlatArray(model)
    if hasattr(model, "store_host"):
        return cast(Flat, model)
    # Not at the top: NumPy arrays need no torch, of which each rank's import takes more than a second.
    from gala_mpi.gossip.parameters import flatten

    return flatten(cast("nn.Module", model))


def exchange_device(flat: Flat) -> Device | None:
    """Return the GPU that the values live on and that messages can stay on, or None for host memory."""
    data = getattr(flat, "data", None)
    if data is None or data.device.type != "cuda":
        return None
    from gala_mpi.gossip.cuda.driver import gpu_at

    return gpu_at(data.device)


def _digest(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
