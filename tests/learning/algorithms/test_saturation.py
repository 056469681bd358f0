"""A policy that is certain of a bad action stays so under an entropy bonus, and recovers under a probability floor."""

from dataclasses import replace

import pytest
from learners import make_learner, update

from gala_mpi.envs.making import make_simulators
from gala_mpi.learning.policies.networks import make_policy, parameter_generator
from gala_mpi.settings import EnvironmentConfig, PolicyConfig
from gala_mpi.settings.files import load_preset

ATARI = load_preset("atari")


@pytest.mark.extended
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize(("floor", "recovers"), [(0.0, False), (ATARI.policy.probability_floor, True)])
def test_only_the_floor_brings_exploration_back(floor, recovers, fused):
    simulators = make_simulators(EnvironmentConfig(env="CartPole-v1", simulators=4), 1)
    policy = make_policy(
        PolicyConfig(probability_floor=floor), simulators.observations, simulators.actions, parameter_generator(1)
    )
    policy.heads[0][-1].bias.data[0] = 25
    settings = replace(ATARI.learner, centre_gradients=False, rollout_steps=5)
    learner = make_learner(simulators, policy, settings, 0.01, fused=fused)
    assert (learner.engine == "fused kernels") == fused
    entropies = [update(learner).entropy for _ in range(150)]
    simulators.close()
    assert max(entropies) > 0.1 if recovers else max(entropies) < 1e-6
