"""An environment with parts to see and real numbers to choose, which can go wrong; for workers, a module to import."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict, Discrete


class Odd(gymnasium.Env[dict[str, Any], np.ndarray]):
    """Walks where it is told, `length` steps long.

    Simulator 2 does `fault` in its third step, if it is the one whose seed ends in 2.
    """

    observation_space = Dict(place=Box(-100, 100, (2,), np.float64), phase=Discrete(3, start=5))
    action_space = Box(-1, 1, (2,))

    def __init__(self, length: int = 4, fault: str = "") -> None:
        self._length, self._fault, self._faulty = length, fault, False

    def _show(self) -> dict[str, Any]:
        return {"place": self._place, "phase": 5 + self._steps % 3}

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[dict, dict]:
        super().reset(seed=seed)
        if seed is not None:
            self._faulty = seed % 10 == 2
        self._place, self._steps = self.np_random.uniform(-1, 1, 2), 0
        return self._show(), {}

    def step(self, action: np.ndarray) -> tuple[dict, float, bool, bool, dict]:
        assert self.action_space.contains(action)
        self._place += action
        self._steps += 1
        if self._faulty and self._steps == 3:
            self._go_wrong()
        return self._show(), float(action.sum()), bool(self._place[0] > 1.5), self._steps == self._length, {}

    def _go_wrong(self) -> None:
        if self._fault == "raise":
            raise ZeroDivisionError("physics")
        if self._fault == "exit":
            raise SystemExit(0)
        if self._fault == "die with a child" and os.fork() == 0:
            # It has the worker's pipe, too.
            time.sleep(20)
            os._exit(0)
        if self._fault.startswith("die"):
            os.kill(os.getpid(), signal.SIGKILL)
        if self._fault == "hang":
            time.sleep(1000)
        if self._fault == "pause":
            # The rank too, which waits by now, and then looks again before there is an answer.
            time.sleep(0.5)
            os.kill(os.getppid(), signal.SIGSTOP)
            os.kill(0, signal.SIGSTOP)
            time.sleep(0.5)
        if self._fault == "misfit":
            self._steps = -(10**6) + 2
            self._place = np.zeros(3)


class Louder(gymnasium.RewardWrapper[Any, Any]):
    """Rewards ten times as large."""

    def reward(self, reward: Any) -> float:
        return 10 * float(reward)


def one_more(env: gymnasium.Env[Any, Any]) -> gymnasium.Env[Any, Any]:
    """Rewards larger by one."""
    return gymnasium.wrappers.TransformReward(env, lambda reward: float(reward) + 1)


def nothing(env: gymnasium.Env[Any, Any]) -> None:
    """Forgets to return."""


gymnasium.register("Odd-v0", Odd)
