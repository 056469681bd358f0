"""The interface of the gradient engines: `recomputation` (autograd), the `tape` with its sparse body, and `fused`.

An engine makes a policy's passes over a rollout of T steps of N simulators, and differentiates a loss of them. The
observations of a step may come in several groups, one *turn* of n rows each.

No clock chooses among them, so runs stay reproducible.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch

from gala_mpi.envs.spaces import Array
from gala_mpi.errors import ConfigError
from gala_mpi.learning.policies.networks import Policy

Scalar = torch.Tensor | float
Terms = dict[str, Scalar]
# The clip range that selects the plain policy gradient.
UNCLIPPED = -1.0
AUTOGRAD_VARIABLE = "GALA_MPI_AUTOGRAD"


def autograd_requested() -> bool:
    """Return whether GALA_MPI_AUTOGRAD asks for the losses in Python in place of those in C. Raises ConfigError."""
    value = os.environ.get(AUTOGRAD_VARIABLE, "")
    if value not in ("", "0", "1"):
        raise ConfigError(AUTOGRAD_VARIABLE, value, "1 for the losses in Python, or 0 for the faster ones in C")
    return value == "1"


class Minibatch(NamedTuple):
    """An actor-critic loss as plain data.

    `columns`: inputs, actions, log-probabilities, advantages, returns and validity of all rows. `rows`: those that
    count. `weights`: that of a row, then PPO's `Coefficients`, of which A2C gives the first three.
    """

    columns: Sequence[Array]
    rows: Array
    weights: tuple[float, ...]


@dataclass
class Choices:
    """A rollout's noise, actions and log-probabilities (turns, n, ...). It is `drifting` if parameters change
    within.
    """

    noise: torch.Tensor
    actions: torch.Tensor
    log_probs: torch.Tensor
    drifting: bool = False

    @cached_property
    def arrays(self) -> tuple[Array, Array, Array]:
        """The three tensors as arrays over the same memory, on a CPU."""
        return self.noise.numpy(), self.actions.numpy(), self.log_probs.numpy()


class Engine(ABC):
    """One pass over a whole rollout. `Recomputation` and its subclass also serve parts of it, any number of times."""

    name: str
    graphs = False
    """Whether a GPU captures each turn as a CUDA graph: too many for long rollouts."""
    _policy: Policy

    @property
    @abstractmethod
    def memory(self) -> torch.Tensor:
        """The recurrent states (N, state_size) with which the next rollout begins; may be written."""

    @abstractmethod
    def begin(self) -> None:
        """Begin a rollout where the last one ended."""

    @abstractmethod
    def forward(self, t: int, observations: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (n, width) and values (n,) of the observations of turn `t`, without a gradient."""

    @torch.no_grad()
    def act(self, t: int, observations: torch.Tensor, choices: Choices) -> None:
        """See the observations of a turn and, unless the rollout is over, choose its actions."""
        outputs = self.forward(t, observations)[0]
        distribution = self._policy.distribution
        if t < len(choices.actions):
            distribution.choose(outputs, choices.noise[t], choices.actions[t])
            if choices.drifting:
                # Later the distribution's own parameters will have changed.
                choices.log_probs[t] = distribution.evaluate(outputs, choices.actions[t])[0]

    def restart(self, t: int, ended: torch.Tensor) -> None:  # noqa: B027
        """Clear the recurrent state, if any, where an episode begins with turn `t`: `ended` is (n,), bool."""

    @abstractmethod
    def value(self, t: int, ended: torch.Tensor, observations: torch.Tensor) -> torch.Tensor:
        """Return the values of the final observations of the episodes that have `ended` (n,), bool, before turn `t`."""

    def finish(self, choices: Choices) -> tuple[Array, ...]:
        """End the rollout, and return the first three columns of a `Minibatch` if this engine reads those."""
        return ()

    @abstractmethod
    def taken(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (T, N, width) and the values (T, N) as they were in the rollout."""

    @torch.no_grad()
    def log_probs(self, choices: Choices) -> torch.Tensor:
        """Return the log-probabilities of the actions as they were in the rollout, T * N in any shape."""
        if choices.drifting:
            return choices.log_probs
        outputs = self.taken()[0]
        return self._policy.distribution.evaluate(outputs, choices.actions.view(*outputs.shape[:2], -1))[0]

    @property
    @abstractmethod
    def last_values(self) -> torch.Tensor:
        """Values (N,) of what follows the last step."""

    def dead_units(self) -> torch.Tensor:
        """Return the share of hidden units that ReLU has kept at 0 throughout, or NaN if that is not known."""
        return torch.tensor(torch.nan)

    @property
    def layer_inputs(self) -> dict[torch.nn.Module, torch.Tensor]:
        """What each layer was given in the first step, if that is kept."""
        return {}

    @abstractmethod
    def replay(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs (T, N, width) and the values (T, N) of the rollout, with a gradient."""

    def gradient(
        self, grad: torch.Tensor, loss: Callable[[], tuple[torch.Tensor, Terms]], minibatch: Callable[[], Minibatch]
    ) -> Terms:
        """Overwrite the flat `grad`, and return the loss's terms. An engine calls one of the loss's two forms."""
        # An environment may have switched gradients off during the rollout.
        with torch.enable_grad():
            total, terms = loss()
            grad.zero_()
            total.backward()  # type: ignore[no-untyped-call]
        return terms
