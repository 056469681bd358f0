"""What a user brings: a task with a camera and joints, whose actions are several choices, and a network for images."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium.spaces import Box, Dict, MultiBinary, MultiDiscrete


class Robot(gymnasium.Env[dict[str, Any], np.ndarray]):
    """Shows noise for five steps. Its joints stand near 100. Each number of an action is a reward."""

    observation_space = Dict(camera=Box(0, 255, (6, 6, 3), np.uint8), joints=Box(99, 101, (2,)))

    def __init__(self, switches: bool = False) -> None:
        self.action_space = MultiBinary(3) if switches else MultiDiscrete([2, 3], start=[0, 1])

    def _show(self) -> dict[str, Any]:
        camera = self.np_random.integers(0, 256, (6, 6, 3), np.uint8)
        return {"camera": camera, "joints": self.np_random.uniform(99, 101, 2).astype(np.float32)}

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[dict, dict]:
        super().reset(seed=seed)
        self._steps = 0
        return self._show(), {}

    def step(self, action: np.ndarray) -> tuple[dict, float, bool, bool, dict]:
        assert self.action_space.contains(action)
        self._steps += 1
        return self._show(), float(action.sum()), self._steps == 5, False, {}


class Viewing(torch.nn.Module):
    """Flattens by `view`, which fails on channels that are last in memory."""

    def __init__(self, space: Box) -> None:
        super().__init__()
        self.layer = torch.nn.LazyConv2d(2, 3)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.layer(images).relu().view(images.size(0), -1)


gymnasium.register("Robot-v0", Robot)
