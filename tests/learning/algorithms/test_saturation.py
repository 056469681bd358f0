"""A policy that is certain of a bad action stays so under an entropy bonus, and recovers under a probability floor."""

import pytest
import torch
from learners import make_learner

from gala_mpi.envs.making import make_simulators
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.policies.networks import drawn_by, make_policy
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.fused import Kernels, can_fuse
from gala_mpi.settings import EnvironmentConfig, PolicyConfig
from gala_mpi.settings.files import load_preset

ATARI = load_preset("atari")


@pytest.mark.extended
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize(("floor", "recovers"), [(0.0, False), (ATARI.policy.probability_floor, True)])
def test_only_the_floor_brings_exploration_back(floor, recovers, fused):
    simulators = make_simulators(EnvironmentConfig(env="CartPole-v1", simulators=4), 1)
    policy = make_policy(
        PolicyConfig(probability_floor=floor), simulators.observations, simulators.actions, drawn_by(1)
    )
    policy.heads[0][-1].bias.data[0] = 25
    flat = FlatParameters(policy)
    assert can_fuse(policy, flat)
    kernels = Kernels(policy, flat, simulators.actions.choices) if fused else None
    collector = Collector(simulators, policy, 5, 1, torch.Generator(), kernels=kernels)
    learner = make_learner(flat, ATARI.learner, 0.01)
    entropies = [learner.update(collector.collect(), 0, measure=False).entropy for _ in range(150)]
    simulators.close()
    assert max(entropies) > 0.1 if recovers else max(entropies) < 1e-6
