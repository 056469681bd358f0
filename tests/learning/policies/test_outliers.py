"""Rare, huge values spoil no statistics, and what is merely sparse, large or new stays as it is."""

import functools
import json

import numpy as np
import pytest
from conftest import SUPPORT
from spiky import error

import gala_mpi
from gala_mpi.envs.simulators import Step
from gala_mpi.gossip.state import merge
from gala_mpi.learning.policies.normalisation import Normaliser
from gala_mpi.learning.policies.outliers import RewardOutliers, Warnings

LENGTH = 50


def make(simulators=1, centre=True):
    warnings = Warnings(lambda column: f"sensor {column}")
    return Normaliser(simulators, (2,), 0.99, observations=True, rewards=True, centre=centre, warnings=warnings)


def deviations(normaliser):
    count, _, squares = normaliser.moments
    return np.sqrt(squares / np.maximum(count, 1))


def earn(normaliser, rewards, last=False, terminated=False):
    rewards = np.float32(rewards)
    ended, cut = np.full(len(rewards), terminated), np.full(len(rewards), last and not terminated)
    valid = np.ones(len(rewards), bool)
    return normaliser.learning_rewards(Step(np.zeros((len(rewards), 2)), rewards, ended, cut, valid, ended | cut, None))


def play(normaliser, simulators, added, steps=1000, seed=0):
    """Normal noise in both sensors and the reward; the second sensor and the reward get `added(step)` too."""
    rng = np.random.default_rng(seed)
    for step in range(steps):
        normaliser.observe(rng.normal(size=(simulators, 2)) + np.array([0, added(step)]))
        yield earn(normaliser, rng.normal(size=simulators) + added(step), last=step % LENGTH == LENGTH - 1)


SPIKES = {
    "the very first": lambda step: 1e12 * (step == 0),
    "each start": lambda step: 5e4 * (step % LENGTH == 1),
    "each start, negative": lambda step: -500 * (step % LENGTH == 1),
    "dying away": lambda step: -1e6 * 0.01 ** (step % LENGTH),
    "once, late": lambda step: -1e12 * (step == 720),
    "a divergence": lambda step: -(100.0 ** (step - 743)) if 743 <= step < 750 else 0,
}


@functools.cache
def without_spikes(simulators, centre):
    """The normaliser after the same noise alone, and the rewards that it gave."""
    calm = make(simulators, centre)
    return calm, list(play(calm, simulators, lambda step: 0))


@pytest.mark.parametrize("centre", [pytest.param(False, marks=pytest.mark.extended), True])
@pytest.mark.parametrize("simulators", [pytest.param(1, marks=pytest.mark.extended), 16])
@pytest.mark.parametrize("kind", SPIKES)
def test_usual_values_keep_their_scale_and_the_input_is_named_once(kind, simulators, centre, caplog):
    spiked = make(simulators, centre)
    scaled = list(play(spiked, simulators, SPIKES[kind]))
    calm, expected = without_spikes(simulators, centre)
    assert deviations(spiked)[0] == deviations(calm)[0]
    assert 0.9 < deviations(spiked)[1] < (4 if kind == "a divergence" else 1.5)
    # The clipped steps of a divergence add up in the return.
    assert (0.2 if kind == "a divergence" else 0.3) < np.std(scaled[-40:-10]) / np.std(expected[-40:-10]) < 1.5
    sensor, reward = sorted(message.partition(" has outliers")[0] for message in caplog.messages)
    assert sensor == "sensor 1" and "reward" in reward


@pytest.mark.parametrize("episode", [0, 5])
def test_a_huge_last_reward_of_one_of_few_episodes_is_clipped_and_named(episode, caplog):
    normaliser, rng = make(), np.random.default_rng(4)
    for step in range(8 * LENGTH):
        ends = step % LENGTH == LENGTH - 1
        earn(normaliser, [-1e12 if ends and step // LENGTH == episode else rng.normal()], terminated=ends)
    assert deviations(normaliser)[2] < 15
    assert [message.partition(" has outliers")[0] for message in caplog.messages] == ["the last reward of an episode"]


def test_a_rare_bonus_keeps_its_size_even_when_it_comes_early():
    outliers, rng = RewardOutliers(), np.random.default_rng(5)
    no = np.zeros(1, bool)
    for step in range(40_000):
        if step in (39_030, 39_540, 39_905):
            bonus, age = np.array([150.0]), np.array([step % LENGTH])
            outliers.take(bonus, no, age)
            assert outliers.found and outliers.clipped(bonus, no, age) == 150
        elif step % 100 == 0:
            outliers.take(rng.random(100), np.zeros(100, bool), np.arange(100) % LENGTH)


def test_a_sensor_that_wakes_with_a_spike_is_seen_afterwards():
    normaliser, rng = make(), np.random.default_rng(0)
    for step in range(1500):
        normaliser.observe(np.array([[0, 0 if step < 600 else 1e9 if step == 600 else rng.normal()]]))
    assert 0.5 < deviations(normaliser)[1] < 1.5


@pytest.mark.extended
@pytest.mark.parametrize("share", [0.002, 0.02, 0.3])
def test_sparse_signals_count_in_full(share, caplog):
    normaliser, rng = make(4), np.random.default_rng(1)
    events = 1e6 * (rng.random((2000, 4, 2)) < share)
    for rows in events:
        normaliser.observe(rows)
        earn(normaliser, rows[:, 0])
    np.testing.assert_allclose(deviations(normaliser)[:3], events.std((0, 1))[[0, 1, 0]])
    assert not caplog.messages


def test_a_level_that_lasts_becomes_usual():
    normaliser = make()
    list(play(normaliser, 1, lambda step: 1e4 * (step >= 600), steps=1500))
    assert deviations(normaliser)[1:3] == pytest.approx([5000, 5000], rel=0.1)


def test_what_good_control_makes_rare_stays_usual(caplog):
    normaliser, rng, shown = make(), np.random.default_rng(2), []
    for step in range(12_000):
        shown.append(rng.normal(size=(1, 2)) * (1 if step < 600 or step % 200 == 0 else 1e-4))
        normaliser.observe(shown[-1])
    np.testing.assert_allclose(deviations(normaliser)[:2], np.std(shown, (0, 1)))
    assert not caplog.messages


def test_a_score_at_the_end_of_each_episode_counts_in_full(caplog):
    normaliser, rng = make(), np.random.default_rng(3)
    rewards = np.float32([-1e6 * rng.random() if step % 20 == 19 else 1e-3 * rng.random() for step in range(1000)])
    for step, reward in enumerate(rewards):
        earn(normaliser, [reward], terminated=step % 20 == 19)
    assert deviations(normaliser)[2] == pytest.approx(rewards.std(), rel=1e-5)
    assert not caplog.messages


def test_the_rare_bonus_of_a_goal_counts_in_full(caplog):
    """The rewards are those of MountainCarContinuous under small actions."""
    normaliser, rng = make(), np.random.default_rng(5)
    rewards = np.float32(-0.1 * rng.normal(0, 0.3, 1000) ** 2)
    rewards[799] = 100
    for step, reward in enumerate(rewards):
        earn(normaliser, [reward], last=step % LENGTH == LENGTH - 1, terminated=step == 799)
    normaliser.warnings.finish()
    assert deviations(normaliser)[2] == pytest.approx(rewards.std(), rel=1e-5)
    assert not caplog.messages


def test_outliers_of_the_last_steps_are_named_at_the_end(caplog):
    normaliser = make()
    list(play(normaliser, 1, SPIKES["once, late"], steps=725))
    normaliser.warnings.finish()
    assert [message.partition(" has outliers")[0] for message in caplog.messages] == ["sensor 1", "the reward"]


def test_a_step_without_agents_changes_no_statistics():
    normaliser = make()
    list(play(normaliser, 1, lambda step: 0, steps=20))
    before = normaliser.moments.copy()
    normaliser.observe(np.ones((1, 2), np.int16), np.array([False]))
    assert (normaliser.moments == before).all()


def test_a_resumed_rank_knows_outliers_from_its_first_step():
    before, resumed = make(), make()
    list(play(before, 1, SPIKES["each start"]))
    resumed.restore(before.state())
    list(play(resumed, 1, SPIKES["each start"], steps=3))
    np.testing.assert_allclose(deviations(resumed)[:3], deviations(before)[:3], rtol=0.05)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["each start", "the very first"])
def test_ranks_that_mix_before_they_know_an_outlier_recover(kind):
    """Each takes half of its neighbour's statistics of some steps ago, and they start one after the other."""
    ranks, sent = [make() for _ in range(4)], []
    plays = [play(one, 1, SPIKES[kind], seed=rank) for rank, one in enumerate(ranks)]
    for step in range(600):
        for rank, steps in enumerate(plays):
            if step >= 10 * rank:
                next(steps)
        if step % 2:
            sent.append([one.moments.copy() for one in ranks])
            for rank, one in enumerate(ranks):
                one.moments[:] = merge(np.array([one.moments, sent[-3:][0][rank - 1]]), np.array([0.5, 0.5]))
    for one in ranks:
        assert deviations(one)[:3] == pytest.approx([1, 1, 1], abs=0.5)


LATE = """
import gala_mpi, gymnasium, itertools
def make():
    steps = itertools.count()
    return gymnasium.wrappers.TransformReward(gymnasium.make("Pendulum-v1"), lambda r: r - 1e9 * (next(steps) == 126))
gala_mpi.train(make, simulators=1, batch_steps=64, total_steps=128, out="run")
"""


def test_a_run_names_an_outlier_of_its_last_steps(one_mpi, tmp_path):
    done = one_mpi.run(1, "-c", LATE, cwd=tmp_path)
    assert done.returncode == 0 and done.stderr.count("the reward has outliers") == 1, done.stderr


PROGRAM = """
import json, sys, gala_mpi
for name, settings in json.loads(sys.argv[2]).items():
    gala_mpi.train("spiky:Spiky", env_kwargs={"spike": 5e4, "cost": 1e9}, out=f"{sys.argv[1]}/{name}", **settings)
"""
NORMALISED = {"normalise_observations": True, "normalise_rewards": True}
# Each rank takes its share of the steps, and none runs far ahead.
ABREAST = {"budget": "per-rank", "max_staleness": 4}
SETTINGS = {
    "ppo": {"total_steps": 8000} | ABREAST,
    "allreduce": {"total_steps": 8000, "exchange": "allreduce"},
    "a2c": {"total_steps": 16000, "preset": "cartpole", "gamma": 0.5, "initial_log_std": -1, "optimiser": "adam"}
    | NORMALISED
    | ABREAST,
    "sac": {"total_steps": 1200, "algorithm": "sac", "replay_ratio": 2} | ABREAST,
}


@pytest.mark.slow
def test_every_algorithm_learns_despite_an_impulsive_start_on_two_ranks(one_mpi, tmp_path):
    done = one_mpi.run(2, "-c", PROGRAM, str(tmp_path), json.dumps(SETTINGS), cwd=SUPPORT)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("observation[1] has outliers") == len(SETTINGS)
    assert done.stderr.count("the reward has outliers") == len(SETTINGS)
    errors = {name: error(gala_mpi.load_policy(tmp_path / name)) for name in SETTINGS}
    assert max(errors.values()) < 0.3, errors
