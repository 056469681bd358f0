"""A perceptron's actor in NumPy chooses what the policy in torch does, whatever the size of the batch."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box, Discrete, MultiDiscrete
from policies import atari

from gala_control.learners.sac import make_sac_actor
from gala_mpi.envs.spaces import Actions, Masked, Observations
from gala_mpi.evaluation.actor import Actor
from gala_mpi.evaluation.episodes import with_more_simulators
from gala_mpi.evaluation.policy import NetworkController
from gala_mpi.learning.policies.networks import make_policy
from gala_mpi.learning.policies.normalisation import NormalisedInputs
from gala_mpi.settings import EnvironmentConfig, PolicyConfig

SENSORS = Box(-np.inf, np.inf, (2, 3), np.float64)


@pytest.mark.parametrize(
    ("make", "activation", "observed", "acted"),
    [
        (make_policy, "tanh", SENSORS, Box(-1, 1, (2,))),
        (make_policy, "relu", Masked(SENSORS, (2, 3)), MultiDiscrete([2, 3])),
        (make_sac_actor, "relu", SENSORS, Box(-1, 1, (2,))),
    ],
)
def test_it_acts_as_torch_does_without_calling_it(make, activation, observed, acted):
    observations = Observations.of(observed)
    actions = Actions.of(acted)
    policy = make(PolicyConfig(activation=activation), observations, actions, torch.Generator().manual_seed(0))
    moments = np.array([[100.0], [0.5], [4.0]]).repeat(6, 1)
    policy.inputs = NormalisedInputs(observations.unmasked, moments)
    inputs = np.random.default_rng(0).normal(0, 2, (20, *observations.shape))
    if policy.masked:
        inputs[:, -5:] = [1, 1, 0, 1, 1]
    expected = policy.distribution.mode(policy(torch.from_numpy(inputs))[0]).detach().numpy()

    actor = Actor(policy, actions.choices)
    policy.step = None
    states = np.zeros((20, 0), np.float32)
    chosen, _ = actor.choose(inputs, states)
    assert chosen.dtype == expected.dtype and np.ptp(expected) > 0
    np.testing.assert_allclose(chosen, expected, rtol=1e-4, atol=1e-6)
    np.testing.assert_array_equal(actor.choose(inputs[7:8], states[:1])[0], chosen[7:8])
    np.testing.assert_array_equal(actor.choose(inputs[:8], states[:8])[0], chosen[:8])


@pytest.mark.parametrize("greedy", [True, False])
def test_games_that_have_ended_cost_no_pass_and_change_no_other_action(greedy, monkeypatch):
    policy = atari(6, torch.Generator().manual_seed(1))
    frames = np.random.default_rng(1).integers(256, size=(8, 4, 84, 84), dtype=np.uint8)
    passed = []
    step = policy.step
    monkeypatch.setattr(policy, "step", lambda inputs, states: passed.append(len(inputs)) or step(inputs, states))

    def act(where):
        controller = NetworkController(policy, Actions.of(Discrete(6)), greedy=greedy)
        controller.begin(1, range(8))
        return controller.act(frames, where)

    running = np.arange(8) % 3 == 1
    assert np.array_equal(act(running)[running], act(np.ones(8, bool))[running])
    assert passed == [3, 8]


def test_a_lone_rank_evaluates_with_the_simulators_that_training_dealt_out():
    dealt = EnvironmentConfig("Pendulum-v1", simulators=1, total_simulators=16)
    assert [with_more_simulators(dealt, episodes).simulators for episodes in (3, 30)] == [3, 8]
    for changes in ({"total_simulators": None}, {"workers": 1}, {"base_controller": "pid:PID"}):
        assert with_more_simulators(replace(dealt, **changes), 30).simulators == 1
