"""Action masks: where an environment gives them, and how they reach the policy. Local.

With action masks an observation is the pair (observation, mask), and its row ends with the mask, one number for each
logit. So workers, rollouts and minibatches carry masks without knowing of them. The policy splits the row again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

KEY, METHOD = "action_mask", "action_masks"


class Masked(spaces.Tuple):  # type: ignore[type-arg]
    """The space of pairs (observation, mask), for actions whose components have so many `choices`."""

    def __init__(self, observations: gymnasium.Space[Any], choices: tuple[int, ...]) -> None:
        self.choices, self.width = choices, sum(choices)
        self._starts = np.cumsum([0, *choices[:-1]])
        super().__init__((observations, spaces.MultiBinary(self.width)))

    def pair(self, env: object, observation: object, info: object, *, ended: bool = False) -> tuple[object, object]:
        """The observation with its mask, not yet checked. Once an episode has `ended`, no mask is needed."""
        return observation, np.ones(self.width, np.bool_) if ended else find_mask(env, observation, info)

    def checked(self, mask: object) -> npt.NDArray[np.bool_]:
        """The mask as (width,). Raises ValueError, whose text continues "an observation ...", if it cannot be used."""
        if mask is None:
            raise ValueError(
                f"without an action mask; --action-masks requires info[{KEY!r}], an observation key {KEY!r}, or a "
                f"method {METHOD}() of a Gymnasium environment, in every step (--no-action-masks uses none)"
            )
        values = self._flat(mask)
        if values is None:
            each = f", or one array for each component, of sizes {self.choices}" if len(self.choices) > 1 else ""
            raise ValueError(f"with the action mask {_brief(mask)}; expected {self.width} values{each}")
        allowed = values.astype(np.bool_)
        if (allowed != values).any():
            raise ValueError(f"with the action mask {_brief(mask)}; expected only 1 (allowed) and 0 (forbidden)")
        if not (possible := np.logical_or.reduceat(allowed, self._starts)).all():
            where = f" in component {possible.argmin()}" if len(possible) > 1 else ""
            raise ValueError(f"whose action mask allows no action{where}; allow at least one, or end the episode")
        return allowed

    def _flat(self, mask: object) -> npt.NDArray[Any] | None:
        try:
            parts = _components(mask)
            values = np.concatenate(parts)
        except (TypeError, ValueError, RuntimeError):
            return None
        # The mask of one Discrete may have any shape, such as that of a board.
        divided = len(parts) == 1 or len(self.choices) == 1 or tuple(map(len, parts)) == self.choices
        return values if divided and len(values) == self.width and values.dtype.kind in "biuf" else None


def _components(mask: object) -> list[npt.NDArray[Any]]:
    """The innermost rows of an array, or of nested sequences of unequal lengths."""
    if isinstance(mask, list | tuple) and mask and (isinstance(mask[0], list | tuple) or np.ndim(mask[0])):
        return [row for part in mask for row in _components(part)]
    values = np.asarray(mask)
    return [values] if values.ndim < 2 else list(values.reshape(-1, values.shape[-1]))


def _brief(mask: object) -> str:
    return " ".join(repr(mask).split())[:80]


def _method(env: object) -> Any:
    while isinstance(env, gymnasium.Wrapper) and not hasattr(env, METHOD):
        env = env.env
    found = getattr(env, METHOD, None)
    return found if callable(found) else None


def find_mask(env: object, observation: object, info: object) -> object:
    """The mask in the observation, else that in the info, else that of the method of `env`; None without any."""
    for source in (observation, info):
        if isinstance(source, Mapping) and KEY in source:
            return source[KEY]
    return None if (method := _method(env)) is None else method()


def offers_mask(env: object, observation: object, info: object) -> bool:
    """Whether there is a mask to find. Calls nothing of the environment."""
    return find_mask(None, observation, info) is not None or _method(env) is not None


class WithMasks(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Gives pairs of the `space`. It is the outermost wrapper."""

    def __init__(self, env: gymnasium.Env[Any, Any], space: Masked) -> None:
        super().__init__(env)
        self.observation_space = self._space = space

    def reset(self, **options: Any) -> Any:
        """What does not follow Gymnasium's interface passes unchanged, for the vector environment to report."""
        found: Any = self.env.reset(**options)
        if not isinstance(found, tuple) or len(found) != 2:
            return found
        return self._space.pair(self.env, *found), found[1]

    def step(self, action: Any) -> Any:
        """As `reset`."""
        found: Any = self.env.step(action)
        if not isinstance(found, tuple) or len(found) != 5:
            return found
        return self._space.pair(self.env, found[0], found[4], ended=bool(found[2] or found[3])), *found[1:]
