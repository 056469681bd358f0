"""What several test modules share with test_a2c.py."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import numpy as np
import torch
from gymnasium.vector import AutoresetMode
from learners import make_learner, sees_again
from policies import mlp
from scripted import vector
from scripted_episodes import LIVES, TERMINATES, TRUNCATES

from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.making import make_simulators
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.algorithms.on_policy.learner import Learner
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.settings import EnvironmentConfig, LearnerConfig


def joined(steps: Sequence[Step]) -> Step:
    """What one step of all simulators would have given, of those that their groups have taken."""
    names = ("observations", "rewards", "terminated", "truncated", "valid", "over")
    finals = [step.final_observations for step in steps if step.final_observations is not None]
    return Step(
        **{name: np.concatenate([getattr(step, name) for step in steps]) for name in names},
        final_observations=np.concatenate(finals) if finals else None,
        episodes=[episode for step in steps for episode in step.episodes],
    )


class Remembering:
    """Simulators that remember observations and actions for the plain implementation, which knows of no groups."""

    def __init__(self, simulators: Simulators) -> None:
        self._simulators = simulators
        self.count, self.actions = simulators.count, simulators.actions
        self.groups, self.rows = simulators.groups, simulators.rows
        self.observations: list[np.ndarray] = []
        self.steps: list = []
        self.taken: list[np.ndarray] = []
        self._turns: list[tuple[np.ndarray, Step]] = []

    def reset(self, seed: int) -> np.ndarray:
        self.observations.append(np.array(self._simulators.reset(seed)))
        return self.observations[-1]

    def step(self, actions: np.ndarray, group: int) -> Step:
        step = self._simulators.step(actions, group)
        self._turns.append((actions[:, 0].copy(), step))
        if len(self._turns) == len(self.groups):
            taken, steps = zip(*self._turns, strict=True)
            self._turns.clear()
            self.taken.append(np.concatenate(taken))
            self.steps.append(joined(steps))
            self.observations.append(self.steps[-1].observations)
        return step


def every_edge(groups: int = 1, mode: AutoresetMode = AutoresetMode.NEXT_STEP) -> Simulators:
    """Lost lives, FIRE, ends, cuts and, by default, steps that only reset."""
    envs = [vector(mode, LIVES, TERMINATES, TRUNCATES) for _ in range(groups)]
    return Simulators(*envs, clip_rewards=True, episodic_life=True, fire_after_life=True)


def small_learner(config: LearnerConfig, **options: object) -> tuple[Learner, FlatParameters, Collector]:
    policy = mlp(4, (8,), 2, torch.Generator().manual_seed(1))
    flat, several = FlatParameters(policy), sees_again(config)
    simulators = make_simulators(EnvironmentConfig(env="CartPole-v1", simulators=2), threads=1)
    config = dataclasses.replace(config, learning_rate=1e-2)
    collector = Collector(simulators, policy, 5, 1, torch.Generator(), several=several)
    return make_learner(flat, config, 1e-2, **options), flat, collector


class Eager:
    """In place of a CUDA graph where there is no GPU: the work itself, each time."""

    def __init__(self, work: Callable[[], object], rehearsal: Callable[[], object] | None = None) -> None:
        (rehearsal or work)()
        self.replay = work
