"""The general way to a rollout's gradients: that of the tape where both serve, and that of a plain loop with a core."""

from __future__ import annotations

import pytest
import torch
from gymnasium import spaces
from policies import policy_for

from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.pixels.tape import Tape, serves
from gala_mpi.learning.rollout.engines import Recomputation

STEPS, COUNT = 4, 3
SPACE = spaces.Box(-1, 1, (5,))


def loss(outputs: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """One that every output has its part in."""
    return torch.log_softmax(outputs, -1)[..., 0].mul(values.detach()).sum() + values.square().mean()


def test_where_a_tape_serves_both_give_the_same() -> None:
    policy = policy_for(SPACE, spaces.Discrete(3), torch.Generator().manual_seed(1))
    assert serves(policy)
    flat, shown = FlatParameters(policy), torch.randn(STEPS + 1, COUNT, 5)
    found = []
    for passes in (Tape(policy, STEPS, COUNT), Recomputation(policy, STEPS, COUNT, (5,), torch.float32)):
        passes.begin()
        given = [passes.forward(t, shown[t]) for t in range(STEPS + 1)]
        outputs, values = passes.replay()
        for t in range(STEPS):
            torch.testing.assert_close((outputs[t], values[t]), tuple(tensor.clone() for tensor in given[t]))
        torch.testing.assert_close(passes.taken(), (outputs, values))
        flat.grad.zero_()
        loss(outputs, values).backward()
        found.append(flat.grad.clone())
    torch.testing.assert_close(*found, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.uint16, torch.uint32, torch.uint64])
def test_numbers_of_types_that_torch_hardly_serves_are_seen_again(dtype: torch.dtype) -> None:
    """As of a camera that measures depth."""
    policy = policy_for(SPACE, spaces.Discrete(3), torch.Generator().manual_seed(1))
    passes, shown = Recomputation(policy, 1, COUNT, (5,), dtype), torch.arange(COUNT * 5).view(COUNT, 5)
    passes.begin()
    outputs, values = passes.forward(0, shown.to(dtype))
    rows = torch.tensor([2, 0])
    torch.testing.assert_close(passes.evaluate(*passes.seen, rows), (outputs[rows], values[rows]))


@pytest.mark.parametrize("kind", ["gru", "lstm"])
def test_a_core_remembers_its_game_and_no_other(kind: str) -> None:
    """Over two rollouts, with games that begin in them: outputs, values and gradients are those of a plain loop."""
    policy = policy_for(SPACE, spaces.Discrete(3), torch.Generator().manual_seed(1), core=kind, core_size=8)
    assert not serves(policy)
    flat = FlatParameters(policy)
    passes = Recomputation(policy, STEPS, COUNT, (5,), torch.float32)
    generator = torch.Generator().manual_seed(2)
    # With biases of zero, a step without inputs would clear a state too easily.
    flat.data.add_(torch.randn(flat.size, generator=torch.Generator().manual_seed(3)), alpha=0.3)
    state = torch.zeros(COUNT, policy.state_size)
    shown = torch.randn(STEPS + 1, COUNT, 5, generator=generator)
    for rollout in range(2):
        passes.begin()
        expected, before = [], state
        # Games begin in the first rollout alone: the second one knows nothing of them.
        begins = (torch.rand(STEPS + 1, COUNT, generator=generator) < 0.4) & (rollout == 0)
        for t in range(STEPS + 1):
            given = passes.forward(t, shown[t])
            features, following = policy.core(policy.body(shown[t]), state)
            torch.testing.assert_close(given, policy.judge(features))
            if t < STEPS:
                expected.append(policy.judge(features))
                # What a game that is cut here shows last is seen by who remembers it.
                last = torch.randn(COUNT, 5, generator=generator)
                remembered = policy.judge(policy.core(policy.body(last), following)[0])[1]
                torch.testing.assert_close(passes.value(t + 1, begins[t], last[begins[t]]), remembered[begins[t]])
                if begins[t].any():
                    passes.restart(t + 1, begins[t])
                state = following * ~begins[t, :, None]
        plain = torch.stack([outputs for outputs, _ in expected]), torch.stack([values for _, values in expected])
        torch.testing.assert_close(passes.replay(), plain)
        # Two of three simulators, in another order.
        rows = torch.arange(STEPS)[:, None] * COUNT + torch.tensor([2, 0])
        torch.testing.assert_close(passes.evaluate(*passes.seen, rows), tuple(tensor[:, [2, 0]] for tensor in plain))
        gradients = []
        for outputs, values in (passes.replay(), plain):
            flat.grad.zero_()
            loss(outputs, values).backward(retain_graph=True)
            gradients.append(flat.grad.clone())
        torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-6)
        assert not torch.equal(before, state)
        torch.testing.assert_close(passes.memory, state)
        # The next rollout begins with what was shown last.
        state, shown = state.detach(), torch.cat([shown[-1:], torch.randn(STEPS, COUNT, 5, generator=generator)])
