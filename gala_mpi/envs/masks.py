"""Action masks: where an environment gives them, and how they reach the policy.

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

KEY = "action_mask"
METHOD = "action_masks"


class Masked(spaces.Tuple):  # type: ignore[type-arg]
    """The space of pairs (observation, mask). `choices` has the number of choices of each component of an action."""

    def __init__(self, observations: gymnasium.Space[Any], choices: tuple[int, ...]) -> None:
        self.choices = choices
        self.width = sum(choices)
        self._starts = np.cumsum([0, *choices[:-1]])
        super().__init__((observations, spaces.MultiBinary(self.width)))

    def pair(self, env: object, observation: object, info: object, *, ended: bool = False) -> tuple[object, object]:
        """Return an observation with its mask, which is not yet checked.

        Args:
            env: The environment, which may have a method that gives the mask.
            observation: What it has shown, which may hold the mask.
            info: Its info, which may hold the mask.
            ended: Whether the episode has ended, so that no mask is needed.
        """
        return observation, np.ones(self.width, np.bool_) if ended else find_mask(env, observation, info)

    def checked(self, mask: object) -> npt.NDArray[np.bool_]:
        """Return the mask as (width,). Raises ValueError, whose text continues "an observation ...", if it is
        unusable.
        """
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
    """Return the innermost rows of an array, or of nested sequences of unequal lengths."""
    if isinstance(mask, list | tuple) and mask and (isinstance(mask[0], list | tuple) or np.ndim(mask[0])):
        return [row for part in mask for row in _components(part)]
    values = np.asarray(mask)
    return [values] if values.ndim < 2 else list(values.reshape(-1, values.shape[-1]))


def _brief(mask: object) -> str:
    return " ".join(repr(mask).split())[:80]


def _method(env: object) -> Any:
    while isinstance(env, gymnasium.Wrapper) and not hasattr(env, METHOD):
        env = env.env
    method = getattr(env, METHOD, None)
    return method if callable(method) else None


def find_mask(env: object, observation: object, info: object) -> object:
    """Return the mask in the observation, else that in the info, else that of the method of `env`, else None."""
    for source in (observation, info):
        if isinstance(source, Mapping) and KEY in source:
            return source[KEY]
    return None if (method := _method(env)) is None else method()


def offers_mask(env: object, observation: object, info: object) -> bool:
    """Tell whether there is a mask to find, without calling the environment."""
    return find_mask(None, observation, info) is not None or _method(env) is not None


class WithMasks(gymnasium.Wrapper[Any, Any, Any, Any]):
    """The outermost wrapper under action masks, which gives pairs of the `space`.

    What does not follow Gymnasium's interface passes unchanged, for the vector environment to report.
    """

    def __init__(self, env: gymnasium.Env[Any, Any], space: Masked) -> None:
        super().__init__(env)
        self.observation_space = self._space = space

    def reset(self, **options: Any) -> Any:
        """Begin an episode, and pair its first observation with the mask."""
        result: Any = self.env.reset(**options)
        if not isinstance(result, tuple) or len(result) != 2:
            return result
        return self._space.pair(self.env, *result), result[1]

    def step(self, action: Any) -> Any:
        """Take an action, and pair the next observation with the mask."""
        result: Any = self.env.step(action)
        if not isinstance(result, tuple) or len(result) != 5:
            return result
        return self._space.pair(self.env, result[0], result[4], ended=bool(result[2] or result[3])), *result[1:]
