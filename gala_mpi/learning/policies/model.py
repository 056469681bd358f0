"""All that a rank trains, in one flat buffer: the actor, then the networks that only training needs."""

from __future__ import annotations

import torch
from torch import nn

from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.policies.networks import Policy

# What the names of those networks' tensors begin with. Inference skips them.
AUXILIARY = "auxiliary"


class Model:
    """All that a rank trains, in one `flat` buffer on `device`: the actor, then the networks that only training needs.

    The actor's tensors keep their names.
    """

    def __init__(self, actor: Policy, auxiliary: nn.Module | None, device: torch.device) -> None:
        self.actor = actor.to(device)
        self.auxiliary = auxiliary
        whole = nn.ModuleDict(dict(actor.named_children()))
        for name, parameter in actor.named_parameters(recurse=False):
            whole.register_parameter(name, parameter)
        if auxiliary is not None:
            whole[AUXILIARY] = auxiliary.to(device)
        self.flat = FlatParameters(whole)

    def part(self, module: nn.Module) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the parameters and the gradient (n,) of one of its modules, as views for an optimiser."""
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        begin = int(trained[0].storage_offset())
        span = slice(begin, begin + sum(parameter.numel() for parameter in trained))
        return self.flat.data[span], self.flat.grad[span]
