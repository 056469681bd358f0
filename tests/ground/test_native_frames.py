"""The kernels for frames against NumPy, at odd sizes and with wrong arguments. No torch: they run under sanitizers."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view

from gala_mpi import _learning


def normal(rng, *shape):
    return rng.standard_normal(shape, np.float32)


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, rtol=0, atol=2e-5 * max(np.abs(expected).max(), 1))


def activations(x, layers, parameters):
    found = [x.astype(np.float64)]
    for (_, side, stride), weight, bias in zip(layers, parameters[::2], parameters[1::2], strict=True):
        windows = sliding_window_view(found[-1], (side, side), (2, 3))[:, :, ::stride, ::stride]
        found.append((np.einsum("ncyxij,oijc->noyx", windows, weight, optimize=True) + bias[:, None, None]).clip(0))
    return found


@pytest.mark.parametrize(
    "layers",
    [((32, 1, 1),), ((96, 2, 3), (32, 3, 1)), ((32, 3, 2), (128, 2, 1), (64, 2, 2), (32, 1, 1)), ((32, 11, 5),)],
    ids=str,
)
def test_a_chain_gives_the_convolutions_and_their_derivative(layers):
    rng, parameters, channels = np.random.default_rng(0), [], 4
    for outputs, side, _ in layers:
        parameters += [normal(rng, outputs, side, side, channels) / 8, normal(rng, outputs)]
        channels = outputs
    chain, mean, factor = _learning.DeltaChain(2, 3, 11, 13, layers), normal(rng, 11, 13), normal(rng, 11, 13) / 99
    for share in (0.01, 1):
        stacks = np.where(rng.random((9, 4, 11, 13)) < share, rng.integers(256, size=(9, 4, 11, 13)), 9).astype("B")
        x = ((stacks - mean) * factor).clip(-2, 2)
        stacks[4, :3] = x[4, :3] = 0
        *inputs, expected = activations(x, layers, parameters)
        out, summary = np.empty(expected.shape, "f"), np.empty(sum(one.shape[1] for one in inputs), "f")
        for rows in (slice(0, 2), slice(2, 9)):
            chain.forward(rows.start, parameters, mean, factor, 2, stacks[rows], out[rows])
        assert_close(out, expected)
        chain.means(summary)
        assert_close(summary, np.concatenate([one[:3].mean((0, 2, 3)) for one in inputs]))
        chain.active(summary)
        np.testing.assert_equal(summary, np.concatenate([one.any((0, 2, 3)) for one in inputs]))
        above, gradients = normal(rng, *out[:6].shape) * (out[:6] > 0), [np.ones_like(one) for one in parameters]
        chain.backward(above, gradients)
        for index, gradient in enumerate(gradients):
            moved, direction = list(parameters), rng.standard_normal(gradient.shape)
            moved[index] = moved[index] + 1e-8 * direction
            slope = ((activations(x, layers, moved)[-1] - expected)[:6] * above).sum() / 1e-8
            assert abs(((gradient - 1) * direction).sum() - slope) < 1e-4 * np.linalg.norm(gradient)


@pytest.mark.parametrize("layers", [(), ((32, 1, 1),) * 5, ((33, 1, 1),), ((160, 1, 1),), ((32, 4, 1),), ((32, 1, 0),)])
def test_a_chain_refuses_layers_that_it_cannot_compute(layers):
    with pytest.raises(ValueError, match="expected"):
        _learning.DeltaChain(1, 1, 3, 5, layers)


def test_a_chain_refuses_rows_out_of_order():
    chain, one = _learning.DeltaChain(1, 2, 1, 1, ((32, 1, 1),)), np.ones(1, "f")
    parameters = [np.ones(128, "f"), np.ones(32, "f")]

    def forward(first, rows):
        chain.forward(first, parameters, one, one, 1, np.ones(4 * rows, "B"), np.ones(32 * rows, "f"))

    forward(0, 1)
    for first, rows in ((2, 1), (-1, 1), (1, 4), (0, 0)):
        with pytest.raises(ValueError, match="expected"):
            forward(first, rows)
    with pytest.raises(ValueError, match="2 rows, got 1"):
        chain.backward(np.ones(64, "f"), parameters)
    with pytest.raises(TypeError):
        _learning.DeltaChain.means(None, one)


@pytest.mark.parametrize(("rows", "inputs", "outputs"), [(1, 1, 32), (7, 13, 96), (259, 5, 64)])
def test_the_linear_layer_gives_the_dense_products(rows, inputs, outputs):
    rng = np.random.default_rng(0)
    x, weight, bias = normal(rng, rows, inputs).clip(0), normal(rng, inputs, outputs), normal(rng, outputs)
    x[:, 0] = 1
    y, by_weight, below = np.empty((rows, outputs), "f"), np.ones_like(weight), np.ones_like(x)
    _learning.linear_forward(x, weight, bias, y)
    assert_close(y, (x @ weight + bias).clip(0))
    _learning.linear_backward(x, weight, y, by_weight, below)
    assert_close(by_weight, 1 + x.T @ y)
    assert_close(below, y @ weight.T * (x > 0))
    with pytest.raises(ValueError, match="multiple of 32"):
        _learning.linear_forward(x, weight[:, 1:].copy(), bias, y)


@pytest.mark.parametrize("axes", ["io", "oti"])
def test_centring_shifts_the_bias_and_the_gradient(axes):
    rng = np.random.default_rng(0)
    weight, mean, by_bias = normal(rng, *map({"o": 11, "t": 3, "i": 19}.get, axes)), normal(rng, 19), normal(rng, 11)
    bias, by_weight = np.zeros(11, "f"), np.ones_like(weight)
    _learning.centre(mean, weight, bias, by_weight, by_bias)
    assert_close(bias, np.einsum(f"{axes},i->o", weight, mean))
    assert_close(by_weight, 1 - np.einsum(f"{axes},i,o->{axes}", np.ones_like(weight), mean, by_bias))
    _learning.centre(-mean, weight, bias)
    assert not bias.any()
    with pytest.raises(ValueError, match="mean"):
        _learning.centre(by_bias, weight, bias)


@pytest.mark.parametrize("height", [84, 210, 251, 252])
def test_frames_are_the_area_means_of_pooled_screens_whatever_changed(height):
    rng = np.random.default_rng(height)
    screen, kept, grey, pooled = np.zeros((4, height, 160), "B")
    stack, other = np.zeros((4, 84, 84), "B"), rng.integers(99, size=screen.shape, dtype="B")
    palette = np.arange(256, dtype="h") * 7 % 256
    down, across = (np.eye(n).repeat(84, 0).reshape(84, n, n).mean(1) for n in screen.shape)
    for share in (1, 0.002, 0, 0.1):
        screen[rng.random(screen.shape) < share] = rng.integers(1, 256)
        assert _learning.to_grey(screen, np.full(256, -1, "h"), kept, grey) == (share == 0)
        assert _learning.to_grey(screen, palette, kept, grey)
        before = stack.copy()
        _learning.push_frame(grey, other, pooled, stack)
        np.testing.assert_equal(stack[:3], before[1:])
        assert np.abs(stack[3] - down @ np.maximum(palette[screen], other) @ across.T).max() < 0.501
    with pytest.raises(ValueError, match="shape"):
        _learning.push_frame(*np.zeros((3, 253, 160), "B"), stack)
