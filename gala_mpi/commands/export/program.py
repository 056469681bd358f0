"""The policy as a program of its own: from what an environment gives to what it takes, in torch alone.

observations (N, ...)    as the environment gives them; of a Dict and the like as flat rows, float32
state (N, state_size)    the recurrent state, the history's and the rate limit's; zeros where an episode begins
action_masks (N, width)  of a policy that was trained with masks alone; bool, True where an action is allowed
->
actions (N, ...)         the likeliest ones, as the environment takes them: shifted, or scaled and clipped
outputs (N, width)       what the distribution of actions is made of: logits, or means before scaling
values (N,)              of the states, as they were learned
new_state                of a policy with a state alone
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from gymnasium import spaces
from torch import nn

from gala_mpi.commands.export.windows import Windows
from gala_mpi.envs.history import History
from gala_mpi.envs.random_env import likely
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.learning.policies.distributions import SquashedGaussian
from gala_mpi.learning.policies.networks import Policy, forbid

OBSERVATIONS, STATE, MASKS = "observations", "state", "action_masks"
ACTIONS, OUTPUTS, VALUES, NEW_STATE = "actions", "outputs", "values", "new_state"
# Of an observation without bounds, so many are looked at.
EXAMPLES = 16
# Each runtime approximates the tanh of float32 in its own way.
TANH_ERROR = 2e-6

Arrays = Mapping[str, npt.NDArray[Any]]


def state_size(policy: Policy, history: History | None) -> int:
    """The numbers that an exported policy remembers of an episode."""
    return policy.state_size + (history.layout.state_size if history else 0)


class Program(nn.Module):
    """What is exported. The policy's own step is in it, with all that prepares its inputs."""

    def __init__(
        self, policy: Policy, actions: Actions, *, masked: bool = False, history: History | None = None
    ) -> None:
        super().__init__()
        self._policy, self._space, self._masked = policy, actions.space, masked
        self._actions = actions
        self._history = history
        self.state_size = state_size(policy, history)
        self._windows = Windows(history) if history else None
        for name in ("low", "high", "start"):
            self.register_buffer(name, torch.as_tensor(np.asarray(getattr(actions.space, name, 0))), persistent=False)
        self._scaled = actions.scaling is not None
        # In float32 unless the space has more: not every runtime has float64.
        dtype = torch.float64 if actions.space.dtype == np.float64 else torch.float32
        for name, values in zip(("centre", "half_range"), actions.scaling or (), strict=False):
            self.register_buffer(name, torch.tensor(values, dtype=dtype), persistent=False)

    @property
    def recurrent(self) -> bool:
        """Whether it takes a state, and gives a new one."""
        return self.state_size > 0

    def differences(self, inputs: Arrays, found: Arrays) -> Iterator[str]:
        """In what the results `found` of its exported form are not those of the policy itself."""
        return differences(self._policy, self._actions, inputs, found, self._history)

    @property
    def names(self) -> tuple[list[str], list[str]]:
        """Those of what goes in and comes out."""
        inputs = [OBSERVATIONS, *[STATE] * self.recurrent, *[MASKS] * self._masked]
        return inputs, [ACTIONS, OUTPUTS, *[VALUES] * self._policy.critic, *[NEW_STATE] * self.recurrent]

    def forward(self, observations: torch.Tensor, *others: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """See above."""
        return self.act(observations, others[:1] if self.recurrent else (), others[-1] if self._masked else None)

    def act(
        self, observations: torch.Tensor, states: Sequence[torch.Tensor], masks: torch.Tensor | None
    ) -> tuple[torch.Tensor, ...]:
        """As `forward`. `states` has the state, if there is one."""
        if self._windows is not None:
            core_size = self._policy.state_size
            observations = self._windows.shown(states[0][:, core_size:], observations)
            states = (states[0][:, :core_size],) if core_size else ()
        outputs, values, *new_states = (
            self._policy.step(observations, *states) if states else self._policy(observations)
        )
        if masks is not None:
            outputs = forbid(outputs, masks)
        taken = self._taken(outputs)
        if self._windows is not None:
            new_states = [torch.cat([*new_states, self._windows.after(observations, taken)], 1)]
        return taken, outputs, *[values] * self._policy.critic, *new_states

    def _taken(self, outputs: torch.Tensor) -> torch.Tensor:
        """The likeliest actions, as `Actions.decode` gives them."""
        space = self._space
        rows = self._policy.distribution.mode(outputs).reshape(-1, *(space.shape or ()))
        if isinstance(space, spaces.Box):
            if self._scaled:
                centre = self.get_buffer("centre")
                rows = rows.to(centre.dtype) * self.get_buffer("half_range") + centre
            # An output is not to be another one too.
            rows = torch.minimum(torch.maximum(rows, self.get_buffer("low")), self.get_buffer("high")).clone()
        else:
            rows = rows + self.get_buffer("start")
        return rows.to(getattr(torch, str(space.dtype)))


def examples(observations: Observations, state_size: int, seed: int = 0) -> dict[str, npt.NDArray[Any]]:
    """Inputs at random, by name: observations of the space, and states if there are any."""
    space = likely(observations.space)
    space.seed(seed)
    rows = np.stack([observations.encode(space.sample()) for _ in range(EXAMPLES)])
    generator = np.random.default_rng(seed)
    state = generator.uniform(-1, 1, (EXAMPLES, state_size)).astype(np.float32)
    return {OBSERVATIONS: rows} | ({STATE: state} if state_size else {})


def example_masks(choices: tuple[int, ...]) -> npt.NDArray[np.bool_]:
    """Masks at random, which allow something in each component."""
    generator = np.random.default_rng(0)
    drawn = [generator.random((EXAMPLES, count)) for count in choices]
    return np.concatenate([part >= np.median(part, 1, keepdims=True) for part in drawn], 1)


def _same_actions(actions: Actions, found: npt.NDArray[Any], taken: npt.NDArray[Any], slack: float) -> bool:
    """Whether they are equal, but for the rounding of their scaling, and for a `slack` before it."""
    if found.dtype != taken.dtype or found.shape != taken.shape:
        return False
    if actions.scaling is None:
        return np.allclose(found, taken, 0, slack) if slack else np.array_equal(found, taken)
    centre, half_range = actions.scaling
    rounding = 4 * np.finfo(taken.dtype).eps * (np.abs(centre) + half_range + np.abs(taken))
    return bool((np.abs(found - taken) <= rounding + slack * half_range).all())


def differences(
    policy: Policy, actions: Actions, inputs: Arrays, found: Arrays, history: History | None = None
) -> Iterator[str]:
    """In what the exported program's results `found` are not those of the policy itself."""
    shown = inputs[OBSERVATIONS]
    state, past = np.split(inputs.get(STATE, np.zeros((len(shown), 0), np.float32)), [policy.state_size], 1)
    if history:
        shown = history.shown(past, shown)
    with torch.no_grad():
        stepped = policy.step(torch.from_numpy(shown), torch.from_numpy(state))
        expected = dict(zip((OUTPUTS, VALUES, NEW_STATE), stepped, strict=True))
        if history:
            past = history.after(shown, found[ACTIONS])
            expected[NEW_STATE] = torch.cat([expected[NEW_STATE], torch.from_numpy(past)], 1)
        if MASKS in inputs:
            expected[OUTPUTS] = forbid(expected[OUTPUTS], torch.from_numpy(inputs[MASKS]))
        # Of its own outputs: where two actions are as good as each other, rounding decides.
        taken = actions.decode(policy.distribution.mode(torch.from_numpy(found[OUTPUTS])).numpy())
    for name, tensor in expected.items():
        if name in found and not np.allclose(found[name], tensor.numpy(), rtol=1e-3, atol=1e-4):
            yield f"{name} by up to {np.abs(found[name] - tensor.numpy()).max():.2g}"
    slack = TANH_ERROR if isinstance(policy.distribution, SquashedGaussian) else 0.0
    if not _same_actions(actions, found[ACTIONS], taken, slack):
        yield f"{ACTIONS} ({found[ACTIONS].dtype} {found[ACTIONS].shape}, not {taken.dtype} {taken.shape})"
