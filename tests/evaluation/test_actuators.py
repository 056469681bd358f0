"""eval reports each actuator's travel, its largest change and its time at a bound."""

import json

import gymnasium
import numpy as np
import pytest
from gymnasium.spaces import Box

import gala_mpi
from gala_mpi import Signal, Signals
from gala_mpi.envs.spaces import Actions
from gala_mpi.evaluation import eval_report as report
from gala_mpi.evaluation.job import ProtocolOptions, prepare
from gala_mpi.evaluation.measures import measure_actuation, summarise_actuators
from gala_mpi.evaluation.trajectories import Trajectory


class Counter(gymnasium.Env):
    observation_space = Box(0, 4, (1,))
    action_space = Box(np.float32([0, -np.inf]), np.float32([100, np.inf]))
    signals = Signals([Signal("step")], [Signal("valve", "%"), Signal("force", "N")])

    def reset(self, *, seed=None, options=None):
        self.steps = 0
        return np.float32([0]), {}

    def step(self, action):
        self.steps += 1
        return np.float32([self.steps]), 0.0, False, self.steps == 4, {}


def scripted(observation):
    return [(40, 1), (99.5, -2), (150, -2), (30, 0)][int(observation[0])]


def test_each_player_has_its_own_totals_which_no_reset_adds_to():
    found = gala_mpi.evaluate(scripted, Counter, episodes=3, simulators=2, baseline="zero")
    zero = found.baselines["zero"]
    assert [tuple(vars(one).values()) for one in found.actuators] == [
        ("valve [%]", 130, 70, 0.5),
        ("force [N]", 5, 3, 0),
    ]
    assert [(one.travel, one.at_bound) for one in zero.actuators] == [(0, 1), (0, 0)]
    job = prepare(ProtocolOptions(env="Pendulum-v1", baseline=("1", "zero")))
    rows = [line.split() for line in report.as_text(job, [found, zero], None, None).splitlines()]
    assert ["valve", "[%]", *found.policy.split(), "130.0", "70.0", "50", "%"] in rows
    stored = json.loads(report.as_json(job, [found, zero]))["baselines"][0]["actuators"]
    assert stored[1] == {"name": "force [N]", "travel": 5, "largest_change": 3, "at_bound": 0}


def test_discrete_actions_have_none():
    found = gala_mpi.evaluate(None, "CartPole-v1", episodes=1, baseline="random")
    job = prepare(ProtocolOptions(env="CartPole-v1", baseline=("random",)))
    assert found.actuators == [] and "actuator" not in report.as_text(job, [found], None, None)


def test_only_agents_that_act_count_and_one_that_returns_has_not_moved():
    nan = np.nan
    applied = np.array([[0, 1, nan], [0.5, nan, nan], [0.25, 0, nan]])
    trajectory = Trajectory(
        [], ["valve"], np.arange(0), 0, Signals(), np.stack([applied, 0 * applied], 2), np.zeros((3, 0))
    )
    (found,) = summarise_actuators([measure_actuation(trajectory, Actions.of(Box(-1, 1, (1,))))])
    assert (found.travel, found.largest_change, found.at_bound) == pytest.approx((0.75 / 2, 0.5, 1 / 5))
