"""Distributions: against torch's own, and against the frequencies of what they choose."""

from __future__ import annotations

import pytest
import torch
from gymnasium import spaces
from torch import distributions

from gala_mpi.envs.spaces import Actions
from gala_mpi.learning.policies.distributions import (
    FORBIDDEN,
    Categorical,
    DiagonalGaussian,
    Distribution,
    distribution_for,
)

MANY = 40_000


def drawn(distribution: Distribution, outputs: torch.Tensor) -> torch.Tensor:
    """Many actions (MANY, k) for one row of outputs."""
    noise = torch.empty(MANY, distribution.noise)
    distribution.draw(noise, torch.Generator().manual_seed(1))
    actions = torch.zeros(MANY, 2, dtype=distribution.dtype)
    distribution.choose(outputs.expand(MANY, -1), noise, actions)
    return actions


def test_choices_are_those_of_independent_categorical_distributions() -> None:
    distribution = distribution_for(Actions.of(spaces.MultiDiscrete([2, 3])))
    assert isinstance(distribution, Categorical) and distribution.width == 5
    outputs = torch.tensor([[0.0, 1.0, -1.0, 0.5, 2.0]])
    theirs = [distributions.Categorical(logits=logits) for logits in outputs.split([2, 3], 1)]
    actions = drawn(distribution, outputs)
    for component, one in enumerate(theirs):
        shares = torch.bincount(actions[:, component]) / MANY
        # Five standard errors of a share, at most.
        torch.testing.assert_close(shares, one.probs[0], rtol=0, atol=5 * 0.5 / MANY**0.5)
    log_probs, entropies = distribution.evaluate(outputs.expand(MANY, -1), actions)
    expected = sum(one.log_prob(actions[:, component]) for component, one in enumerate(theirs))
    torch.testing.assert_close(log_probs, expected)
    torch.testing.assert_close(entropies[:1], sum(one.entropy() for one in theirs))
    assert distribution.mode(outputs).tolist() == [[1, 2]]


def test_real_numbers_are_those_of_a_diagonal_gaussian() -> None:
    distribution = distribution_for(Actions.of(spaces.Box(-1, 1, (2,))))
    assert isinstance(distribution, DiagonalGaussian)
    with torch.no_grad():
        distribution.log_std.copy_(torch.tensor([0.5, -1.0]))
    outputs = torch.tensor([[3.0, -2.0]])
    theirs = distributions.Normal(outputs, distribution.log_std.exp())
    with torch.no_grad():
        actions = drawn(distribution, outputs)
    # Beyond the bounds of the space: the environment gets what is within them.
    assert actions.max() > 3
    error = 5 / MANY**0.5
    torch.testing.assert_close(actions.mean(0, keepdim=True), outputs, rtol=0, atol=error * 2)
    torch.testing.assert_close(actions.std(0), distribution.log_std.exp().detach(), rtol=error, atol=0)
    log_probs, entropies = distribution.evaluate(outputs, actions)
    torch.testing.assert_close(log_probs, theirs.log_prob(actions).sum(1))
    torch.testing.assert_close(entropies[0], theirs.entropy().sum())
    (log_probs.sum() + entropies.sum()).backward()
    assert distribution.log_std.grad is not None and (distribution.log_std.grad != 0).all()
    assert torch.equal(distribution.mode(outputs), outputs)


@pytest.mark.parametrize("space", [spaces.Discrete(4, start=-2), spaces.MultiBinary((2, 2))])
def test_every_choice_can_be_made(space: spaces.Space) -> None:
    actions = Actions.of(space)
    distribution = distribution_for(actions)
    noise = torch.empty(500, distribution.noise)
    distribution.draw(noise, torch.Generator().manual_seed(1))
    chosen = torch.zeros(500, actions.count, dtype=distribution.dtype)
    distribution.choose(torch.zeros(500, distribution.width), noise, chosen)
    taken = actions.decode(chosen.numpy())
    assert all(space.contains(action) for action in taken)
    assert len({action.tobytes() for action in taken}) == (4 if isinstance(space, spaces.Discrete) else 16)


def test_the_floor_adds_the_gradient_of_rare_allowed_actions_and_changes_no_value():
    outputs = torch.tensor([[0, 1, -1, 0.5, 2], [0, 1, -30, FORBIDDEN, 2], [40, 0, 0, 0, 0]], requires_grad=True)
    actions = torch.zeros(3, 2, dtype=torch.int64)
    plain, floored = (Categorical((2, 3), floor).evaluate(outputs, actions) for floor in (0.0, 0.001))
    assert all(map(torch.equal, plain, floored))
    (added,) = torch.autograd.grad((floored[1] - plain[1]).sum(), outputs)
    torch.testing.assert_close(added, torch.tensor([[0.0, 0, 0, 0, 0], [0, 0, 1, 0, -1], [-1, 1, 0, 0, 0]]))
