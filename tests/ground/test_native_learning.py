"""The kernels of dense policies, returns and statistics against NumPy. The sanitizers run these too."""

from __future__ import annotations

import numpy as np
import pytest

from gala_mpi import _learning, _native


def drawn(seed):
    """A network of odd sizes, and transitions for it."""
    random = np.random.default_rng(seed)
    sizes, choices, count = random.integers(1, 35, 3), [3, 2] * (seed % 2), int(random.integers(1, 150))
    layers, end = [], 0
    for last in (5, 1):
        for inputs, outputs in zip(sizes, [*sizes[1:], last], strict=True):
            layers.append((end, end + inputs * outputs, inputs, outputs))
            end += (inputs + 1) * outputs

    def normal(*shape):
        return random.standard_normal(shape, np.float32)

    network = 0.2 * normal(end + 5), np.reshape(layers, (2, 3, 4)), False, np.array(choices, np.int64), end
    actions = np.zeros((count, 2), np.int64) if choices else normal(count, 5)
    batch = [normal(count, sizes[0]), actions, *normal(3, count), random.random(count) < 0.9, random.permutation(count)]
    _learning.dense_act(network, batch[0], normal(count, 5), actions, batch[2])
    return network, batch


@pytest.mark.parametrize("seed", range(12))
def test_the_gradient_is_the_slope_of_the_loss(seed):
    (data, *rest), batch = drawn(seed)

    def loss(at):
        grad = np.empty_like(at)
        terms = _learning.dense_gradient((at, *rest), *batch, grad, (0.01, 0.5 if seed % 3 else -1, 0.5, 0.1))
        return terms[0] + 0.5 * terms[1] - 0.1 * terms[2], grad

    grad = loss(data)[1]
    step = 2e-3 * grad / np.linalg.norm(grad)
    assert (loss(data + step)[0] - loss(data - step)[0]) / 4e-3 == pytest.approx(np.linalg.norm(grad), rel=5e-3)


def test_tanh_is_right_over_all_magnitudes():
    sizes = np.r_[0, np.geomspace(1e-30, 1e30, 500), np.linspace(0, 12, 5000), np.inf, np.nan]
    inputs = np.r_[sizes, -sizes].astype(np.float32)
    network = np.float32([1, 0]), np.tile([0, 1, 1, 1], (2, 2, 1)), False, np.int64([1]), 0
    _learning.dense_values(network, inputs, values := np.empty_like(inputs))
    np.testing.assert_allclose(values, np.tanh(inputs.astype(float)), rtol=1e-6)


@pytest.mark.parametrize("value", [-1, 10**6, 2**63 - 1])
@pytest.mark.parametrize("what", ["layers", "choices", "actions", "rows"])
def test_no_index_leads_outside_a_buffer(what, value):
    for place in range(24):
        network, batch = drawn(1)
        array = {"layers": network[1], "choices": network[3], "actions": batch[1], "rows": batch[-1]}[what]
        array.flat[place % array.size] = value
        with pytest.raises(ValueError, match=what):
            _learning.dense_gradient(network, *batch, np.empty_like(network[0]), (1, 1, 1, 1))


@pytest.mark.parametrize("short", range(6))
def test_a_short_buffer_is_refused(short):
    network, batch = drawn(2)
    batch[short] = batch[short][1:]
    with pytest.raises(ValueError, match="expected"):
        _learning.dense_gradient(network, *batch, np.empty_like(network[0]), (1, 1, 1, 1))


def test_lambda_returns_of_a_worked_example():
    returns = np.float32([[1, 1], [2, 2]])
    _learning.lambda_returns(np.float32([[0.5, 0], [0.5, 1]]), np.float32([[9, 9], [8, 8], [4, 4]]), 0.25, returns)
    assert returns.tolist() == [[4.5, 1], [4, 6]]


def test_merged_moments_are_those_of_all_finite_rows():
    rows, parts = np.random.default_rng(1).normal(1e6, 2, (3, 4, 5, 7)), np.zeros((3, 3, 7))
    for batches, moments in zip(rows, parts, strict=True):
        for batch in batches:
            _learning.update_moments(batch, *moments)
    parts[2, 1] = np.nan
    payloads = [np.frombuffer(b"odd" + part.tobytes(), np.uint8) for part in parts[1:]]
    for wrong in (([payloads[0][4:]], [0.5]), (payloads, [0.5])):
        with pytest.raises(ValueError):
            _native.merge_moments(parts[0], *wrong)
    _native.merge_moments(merged := parts[0], payloads, [0.25, 0.5])
    _learning.deviations(*merged, found := np.empty(7), (1.0, 0.0, 3.0))
    np.testing.assert_allclose(merged[:2], [[20] * 7, rows[:2].mean((0, 1, 2))], rtol=1e-12)
    np.testing.assert_allclose(found**2, rows[:2].var((0, 1, 2)) + 3)


@pytest.mark.parametrize("count", [0, 1, 255, 256, 257, 1_000_003])
def test_the_squared_norm_is_that_of_float64(count):
    values = np.random.default_rng(count).standard_normal(count + 1, np.float32)[1:]
    assert _learning.squared_norm(values) == pytest.approx(np.square(values, dtype=float).sum(), rel=1e-6)


def test_rows_are_normalised_and_clipped_and_nan_stays():
    rows, out = np.array([[3, 1e300], [-99, np.nan]]), np.empty((2, 2), np.float32)
    _learning.normalise_rows(rows, np.array([1.0, 0.0]), np.array([4.0, 1.0]), 10, out)
    np.testing.assert_array_equal(out, [[0.5, 10], [-10, np.nan]])
    with pytest.raises(ValueError, match="out"):
        _learning.normalise_rows(rows, *rows, 10, out[:1])


def test_all_within_finds_any_value_beyond_its_column_s_bounds():
    rows, lower, upper = np.tile([0.0, 5.0, -5.0], (4, 1)), np.array([0, 4, -np.inf]), np.array([0.0, 6.0, -5.0])
    assert _learning.all_within(rows, lower, upper) and _learning.all_within(rows[:0], upper, lower)
    for row, column, value in ((0, 0, -1e-300), (3, 2, -4.9), (2, 1, np.inf)):
        changed = rows.copy()
        changed[row, column] = value
        assert not _learning.all_within(changed, lower, upper)
    with pytest.raises(ValueError, match="upper"):
        _learning.all_within(rows, lower, upper[:2])
