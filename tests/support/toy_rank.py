"""A collector and a learner on random episodes, which end in both ways and leave rows that are not valid."""

from __future__ import annotations

import copy
from functools import partial
from types import SimpleNamespace

import gymnasium
import torch
from gymnasium import spaces
from learners import make_learner, on_gradient, update

from gala_mpi.envs.simulators import RankSimulators
from gala_mpi.learning.policies.networks import make_policy
from gala_mpi.settings import PolicyConfig


class Random(gymnasium.Env):
    def __init__(self, shown, actions):
        self.observation_space, self.action_space = copy.deepcopy(shown), actions

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        if seed is not None:
            self.observation_space.seed(seed)
        return self.observation_space.sample(), {}

    def step(self, action):
        assert action in self.action_space
        end = self.np_random.random()
        return self.observation_space.sample(), self.np_random.normal(), end < 0.1, end > 0.9, {}


def toy_rank(config, network=None, shown=None, actions=None, *, count=2, groups=1, fused=True, mix=lambda: None):
    def make():
        return Random(shown or spaces.Box(-1, 1, (3,)), actions or spaces.Box(-1, 1, (2,)))

    simulators = RankSimulators(*(gymnasium.vector.SyncVectorEnv([make] * count) for _ in range(groups)))
    generator, gradients = torch.Generator().manual_seed(1), []
    policy = make_policy(network or PolicyConfig(hidden=(8,)), simulators.observations, simulators.actions, generator)
    learner = make_learner(simulators, policy, config, config.learning_rate, generator=generator, fused=fused, mix=mix)

    def note(grad, enough):
        gradients.append(grad.clone())
        return enough

    on_gradient(learner, note)
    measured = partial(update, learner, measure=True)
    return SimpleNamespace(update=measured, learner=learner, flat=learner.flat, gradients=gradients)
