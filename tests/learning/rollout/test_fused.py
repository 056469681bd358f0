"""The fused kernels act, and learn, as autograd does."""

from __future__ import annotations

import itertools
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from gymnasium import spaces
from toy_rank import toy_rank

from gala_mpi.settings import LearnerConfig, PolicyConfig

ACTIONS = [spaces.Discrete(3), spaces.MultiDiscrete([2, 1, 9]), spaces.Box(-1, 1, (3,))]
PPO = LearnerConfig(algorithm="ppo", gae_lambda=0.9, epochs=2, minibatches=2, clip_range=0.02)
LEARNERS = {"a2c": LearnerConfig(), "ppo": PPO, "interleaved": replace(PPO, interleave=True)}
PENALISED = replace(PPO, kl_penalty=0.3, action_penalty=0.2)
LEARNERS |= {"penalised": PENALISED, "interleaved, penalised": replace(PENALISED, interleave=True)}
# `make test` takes three, which have each kind of action, activation, grouping and observation between them.
CASES = [
    pytest.param(seed, case, marks=() if seed in (0, 7, 8) else pytest.mark.extended)
    for seed, case in enumerate(itertools.product(ACTIONS, ("tanh", "relu"), (1, 2)))
]


@pytest.mark.parametrize("algorithm", LEARNERS)
@pytest.mark.parametrize(("seed", "case"), CASES)
def test_gradients_and_terms_are_those_of_autograd(algorithm, seed, case):
    (actions, activation, groups), draw = case, np.random.default_rng(seed).integers
    network = PolicyConfig(
        network="mlp", hidden=tuple(draw(1, 40, draw(1, 4)).tolist()), activation=activation, initial_log_std=-0.3
    )
    # Nearly plain gradient descent, which does not magnify rounding errors.
    config = replace(LEARNERS[algorithm], rollout_steps=int(draw(4, 30)), optimiser="rmsprop-tf", learning_rate=0.2)
    shown = spaces.Box(0, 255, (8, 8, 1), np.uint8) if seed % 5 == 0 else spaces.Box(-3, 3, (int(draw(1, 20)),))
    count, found = int(draw(1, 6)), []
    for fused in (True, False):
        rank = toy_rank(config, network, shown, actions, count=count, groups=groups, fused=fused)
        losses = [[float(term) for term in vars(rank.update()).values()] for _ in range(2)]
        found.append((torch.stack(rank.gradients), torch.tensor(losses), rank.flat.data))
    assert found[0][0].abs().max() > 0.01
    torch.testing.assert_close(*found, rtol=1e-3, atol=2e-5, equal_nan=True)


def own_body(space):
    return torch.nn.Sequential(torch.nn.Linear(space.shape[0], 11), torch.nn.GELU())


def body_without_parameters(space):
    return torch.nn.Identity()


BODIES = {
    "own": (PolicyConfig(network=f"{__name__}:own_body"), None),
    "no parameters": (PolicyConfig(network=f"{__name__}:body_without_parameters"), None),
    "lstm": (PolicyConfig(hidden=(9,), core="lstm", core_size=7), None),
    "image": (PolicyConfig(network="small-cnn"), spaces.Box(0, 255, (8, 8, 1), np.uint8)),
}


@pytest.mark.parametrize("actions", ACTIONS[1:], ids=["discrete", "continuous"])
@pytest.mark.parametrize("algorithm", ["ppo", "interleaved, penalised"])
@pytest.mark.parametrize("body", BODIES)
def test_fused_heads_give_any_body_the_gradient_of_autograd(body, algorithm, actions):
    config = replace(LEARNERS[algorithm], rollout_steps=50, optimiser="rmsprop-tf", learning_rate=0.02)
    results = []
    for fused in (True, False):
        rank = toy_rank(config, *BODIES[body], actions, count=3, fused=fused)
        assert ("fused" in rank.learner.engine) == fused
        losses = [float(term) for term in vars(rank.update()).values()]
        results.append((torch.stack(rank.gradients), torch.tensor(losses), rank.flat.data))
    assert results[0][0].abs().max() > 0.01
    torch.testing.assert_close(*results, rtol=1e-3, atol=2e-5, equal_nan=True)


@pytest.mark.parametrize("algorithm", LEARNERS)
def test_the_probability_floor_has_the_gradient_of_autograd(algorithm):
    """It lies between the even odds of two options and those of nine."""
    config, found = replace(LEARNERS[algorithm], optimiser="rmsprop-tf", learning_rate=0.2, entropy_weight=0.5), []
    for fused, floor in ((True, 0.2), (False, 0.2), (True, 0.0)):
        rank = toy_rank(config, PolicyConfig(probability_floor=floor), actions=ACTIONS[1], fused=fused)
        rank.flat.data.add_(0.1 * torch.randn(rank.flat.size, generator=torch.Generator().manual_seed(1)))
        rank.update()
        found.append(torch.stack(rank.gradients))
    torch.testing.assert_close(found[0], found[1], rtol=1e-3, atol=2e-5)
    assert (found[0] - found[2]).abs().max() > 0.01


@pytest.mark.parametrize("actions", ACTIONS)
def test_far_from_the_policy_that_acted_the_penalties_are_those_of_autograd(actions):
    """Ratios pass the clip range, and mean actions the bound of the Huber loss."""
    config, found = replace(PENALISED, interleave=True, rollout_steps=40, learning_rate=1e-30, clip_range=3.0), []
    for fused in (True, False):
        rank = toy_rank(config, actions=actions, fused=fused, mix=None)
        rollout = rank.learner.collect(0.0, measure=False)
        rank.flat.data[:-3].normal_(0, 0.7, generator=torch.Generator().manual_seed(1))
        losses = rank.learner.learn(rollout, 0.0, measure=False)
        found.append((torch.stack(rank.gradients), float(losses.policy_divergence), float(losses.policy_loss)))
    assert found[0][1] > 0.2
    torch.testing.assert_close(*found, rtol=1e-3, atol=2e-5)


@pytest.mark.parametrize("activation", ["tanh", "relu"])
@pytest.mark.parametrize("actions", ACTIONS)
def test_a_parameter_that_is_not_finite_spoils_the_gradient_but_no_action(actions, activation):
    rank = toy_rank(LearnerConfig(), PolicyConfig(activation=activation), actions=actions)
    rank.flat.data[0] = math.nan
    assert math.isnan(rank.update().grad_norm)
