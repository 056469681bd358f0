"""The sparse path: its outputs, gradients and statistics are autograd's, whatever changes between frames."""

from __future__ import annotations

import copy
import math
import sys

import gymnasium
import numpy as np
import pytest
import torch
from torch import nn

from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.pixels import sparse
from gala_mpi.learning.pixels.frames import normalise_frames
from gala_mpi.learning.pixels.tape import Tape
from gala_mpi.learning.policies.networks import make_policy
from gala_mpi.learning.rollout.engines import Recomputation
from gala_mpi.settings import PolicyConfig


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def make(sides=(44, 44), network="gala-cnn", normalised=False):
    seen = Observations.of(gymnasium.spaces.Box(0, 255, (4, *sides), np.uint8))
    generator = torch.Generator().manual_seed(1)
    policy = make_policy(PolicyConfig(network=network), seen, Actions.of(gymnasium.spaces.Discrete(3)), generator)
    if normalised:
        normalise_frames(policy, seen, np.zeros((3, math.prod(sides))))
    flat = FlatParameters(policy)
    flat.data.add_(torch.randn(flat.size, generator=generator), alpha=0.01)
    return policy, flat


def stacks(rng, steps, count, sides=(44, 44), share=0.002, resets=0):
    """(steps + 1, count, 4, H, W): specks on a partly black background. A reset leaves black frames in a stack."""
    shape = (steps + 4, count, *sides)
    background = rng.integers(-100, 256, sides).clip(0)
    frames = np.where(rng.random(shape) < share, rng.integers(0, 256, shape), background).astype(np.uint8)
    found = np.stack([frames[t : t + 4].swapaxes(0, 1) for t in range(steps + 1)])
    for _ in range(resets):
        first, simulator = rng.integers(steps + 1), rng.integers(count)
        for t in range(first, min(first + 3, steps + 1)):
            found[t, simulator, : 3 - (t - first)] = 0
    return torch.from_numpy(found)


def loss(outputs, values):
    both = torch.cat([outputs.flatten(), values.flatten()])
    return (both * torch.arange(len(both)).sin()).sum()


def run(tape, flat, shown, groups=1):
    turns = shown.flatten(0, 1).chunk(len(shown) * groups)
    outputs = torch.cat([torch.column_stack(tape.forward(t, turn)) for t, turn in enumerate(turns)])
    flat.grad.zero_()
    loss(*tape.replay()).backward()
    return outputs, flat.grad.clone()


def assert_close(found, expected):
    torch.testing.assert_close(found.double(), expected, rtol=0, atol=3e-5 * max(expected.abs().max().item(), 0.1))


@torch.no_grad()
def avoid_kinks(policy, shown):
    """Shift biases until no ReLU's input is within rounding of 0, where its gradient would depend on the processor."""
    x = policy.inputs.of(shown.flatten(0, 1))
    for layer in policy.chains[0]:
        if isinstance(layer, nn.Conv2d | nn.Linear):
            while (near := layer(x).transpose(0, 1).flatten(1).abs().amin(1) < 1e-5).any():
                layer.bias[near] += 2e-5
        x = layer(x)


def assert_is_autograd(tape, policy, flat, shown, groups=1):
    avoid_kinks(policy, shown)
    outputs, _ = run(tape, flat, shown, groups)
    exact, count = copy.deepcopy(policy).double(), shown.shape[1]
    exact.zero_grad()
    x, highest = policy.inputs.of(shown.flatten(0, 1)).double(), []
    for own, layer in zip(policy.chains[0], exact.chains[0], strict=True):
        if isinstance(layer, nn.Conv2d | nn.Linear):
            assert_close(*(one.transpose(0, 1).flatten(1).mean(1) for one in (tape.layer_inputs[own], x[:count])))
        x = layer(x)
        if isinstance(layer, nn.ReLU):
            highest.append(x.transpose(0, 1).flatten(1).amax(1))
    assert_close(outputs, x)
    assert torch.equal(tape.active_units(), torch.cat(highest) != 0)
    loss(x[:-count, :-1], x[:-count, -1]).backward()
    for own, parameter in zip(policy.parameters(), exact.parameters(), strict=True):
        assert_close(own.grad, parameter.grad)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(8))
def test_any_rollout_gives_what_autograd_gives(seed, monkeypatch):
    monkeypatch.setattr(sparse, "relative_cost", lambda *_: 0)
    rng = np.random.default_rng(seed)
    sides = tuple(rng.integers(36, 64, 2).tolist()) if seed else (84, 84)
    policy, flat = make(sides, ("gala-cnn", "nature-cnn")[seed // 4], normalised=seed % 2 == 0)
    policy.body[0].bias.data[3] = policy.body[2].bias.data[5:7] = -1e3
    steps, groups, turn = rng.integers(1, (6, 3, 4)).tolist()
    tape = Tape(policy, steps, groups * turn, groups=groups)
    for share, resets in ((0.001, 0), (1, 1), (0, 0), (0.01, 3)):
        shown = stacks(rng, steps, groups * turn, sides, share, resets)
        policy.inputs.observe([shown[0]])
        flat.data.mul_(1.02)
        assert_is_autograd(tape, policy, flat, shown, groups)
        assert tape.sparse


@pytest.mark.parametrize(("steps", "count"), [(200, 1), (1, 131)])
def test_long_and_wide_rollouts_keep_their_precision(steps, count):
    policy, flat = make((36, 36))
    tape = Tape(policy, steps, count)
    assert_is_autograd(tape, policy, flat, stacks(np.random.default_rng(0), steps, count, (36, 36)))
    assert tape.sparse


def test_weights_of_zero_have_a_gradient_though_no_output_changes():
    policy, flat = make()
    policy.body[0].weight.data.zero_()
    assert_is_autograd(Tape(policy, 3, 2), policy, flat, stacks(np.random.default_rng(0), 3, 2))


def test_each_rollout_chooses_by_its_frames_and_depends_on_no_earlier_one():
    (policy, flat), rng = make(), np.random.default_rng(0)
    tape = Tape(policy, 3, 2)
    for share in (0.005, 1, 0.001, *[0.05] * sparse.KEPT_FOR, 0.005):
        shown = stacks(rng, 3, 2, share=share)
        assert_is_autograd(tape, policy, flat, shown)
        assert bool(tape.sparse) == (share < 0.05)
        assert all(map(torch.equal, run(tape, flat, shown), run(Tape(policy, 3, 2), flat, shown)))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux clears the pages that it takes back")
def test_sparse_rollouts_free_the_dense_inputs_which_can_be_used_again():
    (policy, flat), rng = make(), np.random.default_rng(0)
    tape = Tape(policy, 3, 2)
    for _ in range(2):
        assert_is_autograd(tape, policy, flat, stacks(rng, 3, 2, share=1))
        inputs = tape.layer_inputs[policy.body[0]]
        for _ in range(sparse.KEPT_FOR):
            assert inputs.any()
            assert_is_autograd(tape, policy, flat, stacks(rng, 3, 2, share=0.001))
        assert not inputs.any()


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_values_that_are_not_finite_show_as_in_autograd_and_leave_no_trace(value):
    policy, flat = make()
    tape, shown = Tape(policy, 2, 2), stacks(np.random.default_rng(0), 2, 2)
    # The weights that are spoilt below multiply only zeros.
    policy.body[0].bias.data[0] = policy.body[4].bias.data[0] = -1e3
    sound, before = flat.data.clone(), run(tape, flat, shown)
    for parameter in policy.parameters():
        parameter.data[(0,) * parameter.ndim] = value
        expected = torch.column_stack(policy(shown.flatten(0, 1)))
        assert torch.equal(run(tape, flat, shown)[0].isfinite(), expected.isfinite())
        flat.data.copy_(sound)
    run(tape, flat, shown)
    (value * loss(*tape.replay())).backward()
    assert not any(parameter.grad.isfinite().all() for parameter in policy.parameters())
    assert all(map(torch.equal, run(tape, flat, shown), before))


@pytest.mark.parametrize(("shape", "share"), [((44, 48, 3), 0.0003), ((1, 44, 44), 0.001), ((44, 44, 3), 1.0)])
def test_a_minibatch_of_similar_images_takes_this_path_and_gives_what_autograd_does(shape, share):
    seen = Observations.of(gymnasium.spaces.Box(0, 255, shape, np.uint8))
    generator, rng = torch.Generator().manual_seed(1), np.random.default_rng(1)
    policy = make_policy(PolicyConfig(), seen, Actions.of(gymnasium.spaces.Discrete(3)), generator)
    flat = FlatParameters(policy)
    flat.data.add_(torch.randn(flat.size, generator=generator), alpha=0.01)
    specks = rng.random((32, *shape)) < share
    images = np.where(specks, rng.integers(0, 256, specks.shape), rng.integers(0, 256, shape)).astype(np.uint8)
    images, rows = torch.from_numpy(images), torch.randperm(32, generator=generator)
    assert (sparse.sparse_features(policy, images) is None) == (share == 1)
    engine = Recomputation(policy, 1, 32, shape, torch.uint8)
    results = []
    for outputs in (engine.evaluate(images[None], *engine.seen[1:], rows), policy(images[rows])):
        flat.grad.zero_()
        loss(*outputs).backward()
        results.append((torch.column_stack(outputs), flat.grad.clone()))
    for found, expected in zip(*results, strict=True):
        assert_close(found, expected.double())


def test_other_networks_are_left_to_torch():
    assert not sparse.has_sparse_body(make((10, 10), "small-cnn")[0])
    policy, _ = make()
    assert sparse.has_sparse_body(policy)
    policy.body[2].padding = (1, 1)
    assert not sparse.has_sparse_body(policy)
