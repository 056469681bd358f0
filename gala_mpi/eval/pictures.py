"""Simulators that can be looked at: one game of any task, with the picture that it shows to people. Local."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from gymnasium.vector import VectorEnv, VectorWrapper

from gala_mpi.config import EnvironmentConfig
from gala_mpi.learning.atari import is_atari, make_atari, make_emulators
from gala_mpi.learning.environments import Simulators
from gala_mpi.learning.tasks import make_one
from gala_mpi.learning.vector_env import SerialVectorEnv
from gala_mpi.user_code import SimulatorError, summary, user_code

Picture = npt.NDArray[np.uint8]
ATARI_FRAMES_A_S = 60
# Of the emulator's own screen.
HEIGHT, WIDTH = 210, 160
FRAMES_A_S = 30


@dataclass(frozen=True)
class Shown:
    """One simulator, `look` for what it shows now, (H, W, 3), and how many pictures make a second."""

    simulators: Simulators
    look: Callable[[], Picture]
    per_second: float


def shown(config: EnvironmentConfig) -> Shown:
    """One simulator of a task that has been checked. Raises SimulatorError if it cannot be, or has no picture."""
    config = replace(config, simulators=1, simulator_groups=1)
    return _atari(config) if is_atari(config.env) else _drawn(config)


def _drawn(config: EnvironmentConfig) -> Shown:
    """Of an environment that draws itself."""
    vector_env = SerialVectorEnv([partial(make_one, config, render_mode="rgb_array")])
    env = vector_env.envs[0]

    def look() -> Picture:
        try:
            with user_code(lambda: "drawing a simulator"):
                picture = np.asarray(env.render())
        except SimulatorError:
            raise
        except Exception as error:
            raise SimulatorError(f"it cannot be drawn ({summary(error)})") from error
        if picture.ndim != 3 or picture.shape[2] != 3:
            raise SimulatorError(f"render gave {picture.dtype} of shape {picture.shape}, not a picture (H, W, 3)")
        # Real numbers go from 0 to 1.
        return (picture * 255 if picture.dtype.kind == "f" else picture).astype(np.uint8, copy=False)

    return Shown(
        Simulators(vector_env, scale_actions=config.scale_actions), look, env.metadata.get("render_fps", FRAMES_A_S)
    )


class _Twin(VectorWrapper[Any, Any, Any, Any, Any]):
    """An emulator whose frames are prepared for a policy, beside another in colour that plays the same game.

    ALE gives one of the two alone. With one seed and the same actions both go the same way, sticky actions included.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], coloured: VectorEnv[Any, Any, Any]) -> None:
        super().__init__(env)
        self._coloured = coloured
        self.picture: Picture = np.zeros((HEIGHT, WIDTH, 3), np.uint8)

    def reset(self, **options: Any) -> Any:
        """Begin a game in both."""
        self.picture = self._coloured.reset(**options)[0][0, 0]
        return self.env.reset(**options)

    def step(self, actions: Any) -> Any:
        """Take a step in both."""
        seen, rewards, *_ = self._coloured.step(actions)
        self.picture = seen[0, 0]
        found = self.env.step(actions)
        if found[1][0] != rewards[0]:
            raise SimulatorError("two emulators with one seed have played different games: it cannot be filmed")
        return found

    def close(self, **options: Any) -> None:
        """Free both."""
        self._coloured.close(**options)
        self.env.close(**options)


def _atari(config: EnvironmentConfig) -> Shown:
    simulators = make_atari(config, 1)
    coloured = make_emulators(config, 1, grayscale=False, stack_num=1, img_height=HEIGHT, img_width=WIDTH)
    twin = _Twin(simulators.groups[0], coloured)
    simulators.groups = (twin,)
    return Shown(simulators, lambda: twin.picture, ATARI_FRAMES_A_S / config.frame_skip)
