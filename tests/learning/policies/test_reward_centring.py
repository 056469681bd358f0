"""Centred rewards describe the same task, whatever their unit; without early ends also whatever their offset."""

from types import SimpleNamespace

import numpy as np
import pytest

from gala_mpi.learning.policies.normalisation import Normaliser, RewardCentring

REWARDS = np.random.default_rng(0).normal(size=(300, 4))


def learned_from(rewards, terminated, gamma=0.99, counted=None):
    normaliser = Normaliser(
        rewards.shape[1], (1,), gamma, observations=False, rewards=True, floor="relative", centre=True
    )
    ends = np.broadcast_to(terminated, rewards.shape)
    steps = [
        SimpleNamespace(
            rewards=row, terminated=ends[t], truncated=~ends[t] & (t % 50 == 49), valid=np.ones(len(row), bool)
        )
        for t, row in enumerate(rewards)
    ]
    return np.array([normaliser.learning_rewards(step, counted=counted) for step in steps])


@pytest.mark.parametrize("one_step", [False, True])
@pytest.mark.parametrize(("unit", "offset"), [(1, 90), (1, -1e4), (1e-9, 1e-7), (1e9, 0)])
def test_unit_and_offset_do_not_matter(one_step, unit, offset):
    plain = learned_from(REWARDS, one_step)
    assert plain.std() > 0.1
    np.testing.assert_allclose(learned_from(offset + unit * REWARDS, one_step), plain, atol=1e-4)


def test_at_a_fixed_length_neither_an_offset_nor_a_final_bonus_matters():
    ends = (np.arange(300) % 10 == 9)[:, None]
    np.testing.assert_allclose(learned_from(REWARDS + 90 - 500 * ends, ends), learned_from(REWARDS, ends), atol=1e-4)


@pytest.mark.parametrize("reward", [-1, 1])
def test_the_first_episode_of_another_length_shows_what_an_end_is_worth(reward):
    ends = np.zeros((30, 4), bool)
    ends[[9, 19]] = ends[24, 0] = True
    assert reward * learned_from(np.full((30, 4), float(reward)), ends)[24, 0] < -1


@pytest.mark.parametrize("simulators", [1, 4])
def test_a_first_success_that_ends_the_first_episode_counts(simulators):
    ends = np.zeros((40, simulators), bool)
    ends[30, 0] = True
    assert learned_from(100.0 * ends, ends)[30, 0] > 1


def test_crashes_at_one_step_count_while_other_episodes_go_on():
    ends = np.zeros((40, 4), bool)
    ends[4::5, :2] = True
    found = learned_from(np.ones((40, 4)), ends)[4:]
    assert (found[ends[4:]] < -0.5).all() and (found[~ends[4:]] > 0).all()


def test_a_success_at_the_time_limit_is_no_episode_of_fixed_length():
    ends = np.zeros((100, 4), bool)
    ends[49::50, :2] = True
    success, _, failure, _ = learned_from(-np.ones((100, 4)), ends)[-1]
    assert success > failure + 1


def test_until_rewards_differ_unusual_observations_earn_more():
    normaliser, no = Normaliser(4, (2,), 0.99, observations=True, rewards=True, centre=True), np.zeros(4, bool)
    seen = normaliser.observe(np.array([[0, 7], [1, 7], [-1, 7], [9, 7.0]]))
    step = SimpleNamespace(rewards=-np.ones(4), terminated=no, truncated=no, valid=~no, observations=seen)
    assert np.sign(normaliser.learning_rewards(step)).tolist() == [-1, -1, -1, 1]


@pytest.mark.parametrize("gamma", [0.0, 0.9, 1.0])
def test_episodes_of_any_length_lose_the_same(gamma):
    centring = RewardCentring(np.array([[1e15] * 4, [3.0, 0.1, 10, 0], [1e15] * 4]), gamma, 1)
    for length in (1, 7, 200):
        rewards, steps = REWARDS[:length, 0], np.arange(length)
        lost = (rewards - centring.centred(rewards, steps == length - 1)) @ gamma**steps
        assert lost == pytest.approx(3 / (1 - 0.9 * gamma))


def test_without_discount_and_termination_rewards_keep_their_sign():
    assert (learned_from(10 + REWARDS, False, gamma=1.0) > 0).all()


@pytest.mark.parametrize("constant", [-0.1, 0.0, 7e5])
def test_steps_cost_until_the_first_success_which_is_not_clipped(constant):
    rewards = np.full((300, 4), constant)
    rewards[200, 0] += 1
    found = learned_from(rewards, False)
    assert found[:200] == pytest.approx(-0.04) and found[200, 0] > 20 and np.abs(found[-1]).max() < 0.01


def test_rows_that_do_not_count_change_nothing():
    counted = np.array([True, True, True, False])
    found = [learned_from(REWARDS + junk * ~counted, False, counted=counted) for junk in (0, 1e9)]
    np.testing.assert_array_equal(*found)
