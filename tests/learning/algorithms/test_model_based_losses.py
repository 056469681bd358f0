"""The model-based learner's kernels give the losses and gradients of their references in Python."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from gala_mpi.control.history import HistoryLayout
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.algorithms.model_based.gradients import ROWS, Autograd, Fused
from gala_mpi.learning.algorithms.model_based.losses import Objective, Outcomes, Starts, Stretches
from gala_mpi.learning.algorithms.model_based.mismatch import Mismatch
from gala_mpi.learning.algorithms.model_based.networks import Actor, Network, perceptron
from gala_mpi.learning.algorithms.model_based.world import Curves, Plant, Reward

LAYOUTS = st.builds(HistoryLayout, st.integers(1, 13), st.integers(1, 5), st.integers(0, 3), st.integers(0, 3))
HIDDEN = st.lists(st.integers(1, 70), min_size=1, max_size=3)
SEEDS = st.integers(0, 2**32)
STEPS = st.integers(1, 5)
examples = settings(max_examples=40, deadline=None, derandomize=True)


class Random:
    """Makes the parts of a problem, with weights that are large enough to reach every clip."""

    def __init__(self, seed, layout, hidden):
        self.generator = torch.Generator().manual_seed(seed)
        self.layout = layout
        self.hidden = hidden
        self.sensors = layout.observation_size
        self.inputs = layout.size + layout.action_size

    def normal(self, *shape):
        return torch.randn(shape, generator=self.generator)

    def network(self, inputs, outputs, activation=nn.SiLU):
        layers = nn.Sequential(*perceptron([inputs, *self.hidden, outputs], activation, self.generator))
        flat = FlatParameters(layers)
        flat.data += 0.2 * self.normal(flat.size)
        return Network(layers, flat.data, flat.grad)

    def plant(self, flexibility=1.0):
        network = self.network(self.inputs, self.sensors)
        weight = 0.2 * self.normal(self.sensors, self.inputs)
        bias, gains, ratios = self.normal(3, self.sensors)
        bias[1:2] = 30
        return Plant(self.layout, network, weight, bias, flexibility * gains, 0.02 * ratios.abs())

    def curves(self, terms):
        return Curves(*0.3 * self.normal(4, terms), 0.3)

    def reward(self, gain, terminates):
        features = self.inputs + self.sensors
        terms = self.sensors + 3
        mixing = 0.05 * self.normal(terms, features)
        curves = self.curves(terms), self.curves(terms)
        return Reward(self.network(features, 1), mixing, *curves, gain, 2.0, -2.0, terminates)

    def actor(self, activation):
        network = self.network(self.layout.size, 2 * self.layout.action_size, activation)
        return Actor(network, *self.normal(2, self.layout.size), 2.5)

    def objective(self):
        reach = self.normal(self.sensors).abs()
        return Objective(-reach, reach, 0.9, 0.4, 0.7, 1.3, 0.2, 0.6, 0.8)

    def starts(self, steps):
        return Starts(self.normal(ROWS, self.layout.size), self.normal(steps, ROWS, self.sensors))

    def mismatch(self, starts):
        steps = len(starts.disturbances)
        actuators = self.layout.action_size
        reach = self.normal(self.sensors).abs()
        reach[2:3] = torch.inf
        return Mismatch(
            views=starts.windows + 0.02 * self.normal(ROWS, self.layout.size),
            commands=self.normal(ROWS, actuators).tanh(),
            delays=(self.normal(steps, ROWS) > 0).float(),
            gains=(0.3 * self.normal(ROWS)).exp(),
            noise=0.3 * self.normal(steps, ROWS, self.sensors),
            rest=self.normal(actuators).tanh(),
            bounds=torch.stack([-reach, reach]),
        )


def assert_agree(method, network, *arguments):
    found = []
    for engine in (Autograd(), Fused()):
        network.grad.fill_(torch.nan)
        found.append((getattr(engine, method)(*arguments), network.grad.clone()))
    (expected_loss, expected), (loss, gradient) = found
    assert loss == pytest.approx(expected_loss, rel=1e-4, abs=1e-5)
    assert (gradient - expected).norm() <= 1e-4 * expected.norm()
    assert expected.any()


@examples
@given(SEEDS, LAYOUTS, HIDDEN, STEPS)
def test_the_plants_gradient(seed, layout, hidden, steps):
    random = Random(seed, layout, hidden)
    plant = random.plant()
    windows, changes = random.starts(steps)
    stretches = Stretches(windows, random.normal(steps, ROWS, layout.action_size), changes, random.normal(steps, ROWS))
    assert_agree("of_plant", plant.network, plant, stretches._replace(weights=stretches.weights.relu()))


@examples
@given(SEEDS, LAYOUTS, HIDDEN)
def test_the_rewards_gradient(seed, layout, hidden):
    random = Random(seed, layout, hidden)
    network = random.network(layout.size, 1)
    outcomes = Outcomes(random.normal(ROWS, layout.size), random.normal(ROWS))
    assert_agree("of_reward", network, network, outcomes)


@examples
@given(SEEDS, LAYOUTS, HIDDEN, STEPS, st.sampled_from([nn.Tanh, nn.ReLU]), st.tuples(*[st.booleans()] * 3))
def test_the_policys_gradient(seed, layout, hidden, steps, activation, switches):
    has_flexible_plant, has_flexible_reward, terminates = switches
    random = Random(seed, layout, hidden)
    actor = random.actor(activation)
    world = random.plant(float(has_flexible_plant)), random.reward(0.7 * has_flexible_reward, terminates)
    assert_agree("of_policy", actor.network, *world, actor, random.objective(), random.starts(steps))


@examples
@given(SEEDS, LAYOUTS, HIDDEN, STEPS, st.booleans())
def test_the_policys_gradient_under_a_mismatch(seed, layout, hidden, steps, terminates):
    random = Random(seed, layout, hidden)
    actor = random.actor(nn.Tanh)
    plant = random.plant()
    # As in a fit, no ratio is near 0.
    plant = plant._replace(ratios=plant.ratios + 0.05)
    starts = random.starts(steps)
    parts = plant, random.reward(0.7, terminates), actor, random.objective(), starts, random.mismatch(starts)
    assert_agree("of_policy", actor.network, *parts)


@examples
@given(SEEDS, LAYOUTS)
def test_a_window_moves_on_as_the_environments_does(seed, layout):
    random = Random(seed, layout, [1])
    plant = random.plant()._replace(ratios=torch.ones(layout.observation_size))
    windows, (changes,) = random.starts(1)
    actions = random.normal(ROWS, layout.action_size)
    expected = layout.advance(windows.numpy(), actions.numpy(), plant.sensors_after(windows, changes).numpy())
    np.testing.assert_allclose(plant.shift(windows, actions, changes), expected, atol=1e-5)


def test_the_kernel_refuses_parts_that_do_not_fit():
    random = Random(0, HistoryLayout(3, 2, 1, 1), [4])
    other = Random(0, HistoryLayout(4, 2, 1, 1), [4])

    def parts_of(one):
        return [one.plant(), one.reward(1.0, True), one.actor(nn.Tanh), one.objective(), one.starts(2)]

    for index, misfit in enumerate(parts_of(other)):
        parts = parts_of(random)
        parts[index] = misfit
        with pytest.raises(ValueError, match=r"expected|do not fit"):
            Fused().of_policy(*parts)
    with pytest.raises(ValueError, match="whole steps"):
        Fused().of_policy(*parts_of(random)[:4], random.starts(0))
    mismatch = random.mismatch(random.starts(2))
    for name, values in mismatch._asdict().items():
        with pytest.raises(ValueError, match=name):
            Fused().of_policy(*parts_of(random), mismatch._replace(**{name: values[1:]}))
