"""The screen of an Atari game in colour, for a video. Local."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from gymnasium.vector import VectorEnv, VectorWrapper

from gala_mpi.envs.atari.emulators import make_emulators
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.pictures import Picture, Shown
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import SimulatorError

FRAMES_A_S = 60
# Of the emulator's own screen.
HEIGHT = 210
WIDTH = 160


class _Twin(VectorWrapper[Any, Any, Any, Any, Any]):
    """Emulators whose frames are prepared for a policy, beside one in colour that plays the first one's episode.

    ALE gives one of the two alone. With one seed and the same actions both go the same way, sticky actions included.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], coloured: VectorEnv[Any, Any, Any]) -> None:
        super().__init__(env)
        self._coloured = coloured
        self.picture: Picture = np.zeros((HEIGHT, WIDTH, 3), np.uint8)

    def reset(self, **options: Any) -> Any:
        """Begin an episode in both."""
        self.picture = self._coloured.reset(**options)[0][0, 0]
        return self.env.reset(**options)

    def step(self, actions: Any) -> Any:
        """Take a step in both."""
        seen, rewards, *_ = self._coloured.step(actions[:1])
        self.picture = seen[0, 0]
        found = self.env.step(actions)
        if found[1][0] != rewards[0]:
            raise SimulatorError("two emulators with one seed have diverged, so no video can be recorded")
        return found

    def close(self, **options: Any) -> None:
        """Free both."""
        self._coloured.close(**options)
        self.env.close(**options)


def coloured_view(config: EnvironmentConfig, simulators: Simulators) -> Shown:
    """A view of the first emulator of one group, which gets a twin in colour until the view is stopped."""
    single = replace(config, simulators=1)
    coloured = make_emulators(single, 1, grayscale=False, stack_num=1, img_height=HEIGHT, img_width=WIDTH)
    twin = _Twin(simulators.groups[0], coloured)
    simulators.groups = (twin,)

    def stop() -> None:
        simulators.groups = (twin.env,)

    return Shown(simulators, lambda: twin.picture, lambda: FRAMES_A_S / config.frame_skip, stop)
