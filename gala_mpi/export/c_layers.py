"""A built-in dense or recurrent actor as statements of C, with the arrays that they read. Local."""

from __future__ import annotations

import math
from itertools import chain

import torch
from torch import nn

from gala_mpi.envs.spaces import Array, Observations
from gala_mpi.errors import ConfigError
from gala_mpi.learning.policies.bodies import SideBySide
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.inputs import Inputs
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.recurrence import Core

ONLY_DENSE = "C covers only the built-in dense and recurrent networks; export this one to ONNX (--out policy.onnx)"
ELEMENTWISE = {nn.Tanh: "squashed({0})", nn.ReLU: "{0} < 0 ? 0 : {0}"}


class Layers:
    """The `statements` lead from the normalised observation in x0 to the array named `outputs`. Raises ConfigError."""

    def __init__(self, policy: Policy, observations: Observations) -> None:
        self.arrays, self.statements = dict[str, Array](), list[str]()
        # C89 wants them before all statements.
        self.declarations: list[str] = []
        self.outputs, self._width = "x0", math.prod(observations.shape)
        layers = [*chain(policy.body, [policy.core] if policy.core else [], policy.heads[0].children())]
        reorder = layers.pop(0) if isinstance(layers[0], SideBySide) else nn.Identity()
        if not isinstance(first := layers.pop(0), nn.Linear) or list(reorder.parameters()):
            raise ConfigError.because("out", ONLY_DENSE)
        # Images are scaled and transposed on their way in. That is linear, so it becomes part of the first weights.
        blank = torch.zeros(first.out_features, self._width, requires_grad=True)
        (weight,) = torch.autograd.grad(reorder(Inputs.of(policy.inputs, blank)), blank, first.weight)
        self._dense(self.outputs, weight, first.bias)
        for layer in (*layers, *[nn.Tanh()] * isinstance(policy.distribution, SquashedGaussian)):
            self._add(layer)

    def _dense(self, source: str, weight: torch.Tensor, bias: torch.Tensor) -> str:
        number, (self._width, inputs) = len(self.arrays) + 1, weight.shape
        self.outputs, self.arrays[f"w{number}"] = f"x{number}", torch.vstack([bias, weight.T]).detach().numpy()
        self.declarations.append(f"real x{number}[{self._width}];")
        self.statements.append(f"dense({inputs}, {self._width}, w{number}, {source}, x{number});")
        return self.outputs

    def _add(self, layer: nn.Module) -> None:
        if isinstance(layer, nn.Linear):
            self._dense(self.outputs, layer.weight, layer.bias)
        elif isinstance(layer, nn.LayerNorm):
            self.statements.append(f"layer_norm({self._width}, {self.outputs});")
        elif isinstance(layer, Core):
            of_inputs = self._dense(self.outputs, layer.cell.weight_ih, layer.cell.get_parameter("bias_ih"))
            of_state = self._dense("memory", layer.cell.weight_hh, layer.cell.get_parameter("bias_hh"))
            self.statements.append(f"remember({of_inputs}, {of_state}, memory);")
            self.outputs = "memory"
        else:
            value = f"{self.outputs}[i]"
            self.statements += (
                f"for (i = 0; i < {self._width}; i++)",
                f"    {value} = {ELEMENTWISE[type(layer)].format(value)};",
            )
