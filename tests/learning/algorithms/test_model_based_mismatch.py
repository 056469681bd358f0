"""--disturb in imagination does to a policy what `eval --stress` does, and leaves real episodes alone."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box
from model_based_inputs import Random
from model_based_learners import started, train

from gala_mpi.control.disturbances import LATE, Actuators, with_noise
from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.envs.steps import transition_type
from gala_mpi.learning.model_based.experience import Experience, Units
from gala_mpi.learning.model_based.losses import ROWS, policy_loss
from gala_mpi.learning.model_based.mismatch import Mismatches

LAYOUT = HistoryLayout(3, 2, 2, 3)
# The first actuator rests at a bound, and the second in its middle.
ACTIONS = Actions.of(Box(np.float32([0, 10]), np.float32([30, 20])), scaled=True)
HIGHEST = 301
WINDOWS = Observations.of(Box(-np.inf, np.float32([np.inf, HIGHEST, *[np.inf] * (LAYOUT.size - 2)])))
STEPS = 6


def episodes(swings):
    """Transitions and their successors. The sensors: one of each episode's swing, one often at its bound, a counter."""
    generator = np.random.default_rng(0)
    rows = np.zeros((len(swings), STEPS), transition_type(WINDOWS, ACTIONS))
    free, bounded = generator.standard_normal((2, STEPS + 1, len(swings)))
    counter = np.indices(free.shape)[0]
    sensors = np.stack([swings * free, np.minimum(300.5 + bounded, HIGHEST), counter], -1).astype(np.float32)
    windows = LAYOUT.windows(np.zeros((len(swings), 1 + LAYOUT.size), np.float32), sensors[0])
    for step in range(STEPS):
        actions = generator.uniform(-0.5, 0.5, (len(swings), 2)).astype(np.float32)
        rows["observation"][:, step] = windows
        rows["action"][:, step] = ACTIONS.decode(actions)
        windows = LAYOUT.advance(windows, actions, sensors[step + 1])
        rows["next_observation"][:, step] = windows
    rows["truncated"][:, -1] = True
    return rows.ravel(), np.arange(rows.size) + ~rows["truncated"].ravel()


def drawn(starts, swings=(1.0,) * 20, lost=0):
    """A mismatch for these starts, and the experience. The first transitions may be `lost`."""
    rows, successors = episodes(np.array(swings))
    rows = rows[lost:]
    successors = successors[lost:] - lost
    experience = Experience(rows, successors, Units.of(rows, LAYOUT), ACTIONS, 4)
    mismatches = Mismatches(experience, rows, successors, observations=WINDOWS, actions=ACTIONS, layout=LAYOUT)
    return mismatches.draw(torch.tensor(starts), 4, np.random.default_rng(0)), experience


def actuators_of(mismatch):
    actuators = Actuators(ACTIONS, len(mismatch.gains), LATE.delay)
    actuators.delays[:] = mismatch.delays[-1]
    actuators.gains[:] = mismatch.gains
    return lambda commands: ACTIONS.encode(actuators.arriving(ACTIONS.decode(commands.numpy())))


@pytest.mark.parametrize("start", [0, STEPS - 1])
@torch.no_grad()
def test_the_policy_and_the_plant_get_what_they_get_under_stress(start):
    def means(views):
        seen.append(views.numpy())
        return asked[len(seen) - 1]

    def of(features):
        played.append(features.numpy())
        return torch.zeros(2, ROWS)

    mismatch, experience = drawn([start] * ROWS)
    random = Random(0, LAYOUT, [4])
    units = experience.units
    plant = random.plant()._replace(ratios=torch.tensor(units.change / units.scales[:3]).float(), bias=torch.zeros(3))
    starts = random.starts(4)._replace(windows=experience.windows[[start] * ROWS])
    asked = 2 * random.normal(4, ROWS, 2)
    seen = []
    played = []
    reward = SimpleNamespace(of=of, extra=torch.zeros_like, highest=0)
    policy_loss(plant, reward, SimpleNamespace(means=means), random.objective(), starts, mismatch=mismatch)

    arriving = actuators_of(mismatch)
    if start:
        arriving(mismatch.commands)
    for step in range(3):
        commands = asked[step].tanh()
        np.testing.assert_allclose(played[step][:, LAYOUT.size :][:, :2], arriving(commands), atol=1e-5)
        sensors = (units.centres + units.scales * played[step + 1][:, : LAYOUT.size])[:, :3]
        shown = with_noise(sensors, units.scales[:3] * mismatch.noise[step].numpy(), WINDOWS.bounds[:, :3])
        before, after = (units.centres + units.scales * views for views in seen[step : step + 2])
        np.testing.assert_allclose(after, LAYOUT.advance(before, commands.numpy(), shown), atol=1e-4)


def test_the_first_view_has_the_commands_that_cause_the_real_actions():
    start = STEPS - 1
    mismatch, experience = drawn([start] * ROWS)
    commands = mismatch.views[:, LAYOUT.action_columns].view(ROWS, -1, 2).unbind(1)
    assert torch.equal(commands[0], mismatch.commands)
    arriving = actuators_of(mismatch)
    arrived = [arriving(one) for one in reversed(commands)]
    np.testing.assert_allclose(arrived[1], experience.actions[[start - 2] * ROWS], atol=1e-5)
    np.testing.assert_allclose(arrived[2], experience.actions[[start - 1] * ROWS], atol=1e-5)
    is_late = mismatch.delays[0] == 1
    assert 0 < is_late.sum() < ROWS
    assert np.allclose(arriving(torch.zeros(ROWS, 2))[is_late], experience.actions[start], atol=1e-5)


@pytest.mark.parametrize("lost", [0, 2])
def test_a_view_is_empty_only_before_the_start_of_its_episode(lost):
    starts = list(range(2 * STEPS)) * 8
    mismatch, experience = drawn(starts, lost=lost)
    history = slice(LAYOUT.observation_size, None)
    is_filled = experience.windows[starts, history] != 0
    # The second sensor may stand still at its bound.
    columns = [column for column in range(is_filled.shape[1]) if column not in (1, 4)]
    is_known = torch.tensor(starts) >= (STEPS - lost if lost else 0)
    assert torch.equal((mismatch.views[:, history] != 0)[is_known][:, columns], is_filled[is_known][:, columns])
    is_first = ~is_filled.any(1)
    assert torch.equal(mismatch.delays[0], mismatch.delays[1] * ~is_first)


def test_noise_is_a_share_of_the_recent_deviation_and_spares_counters_and_bounds():
    swings = [10.0] * 10 + [1.0] * 10
    starts = [len(swings) * STEPS - 1] * 2000
    mismatch, experience = drawn(starts, swings)
    scales = experience.units.scales
    expected = 0.1 / np.sqrt(3) * experience.windows[-10 * STEPS :, 0].std().item() * scales[0]
    assert mismatch.noise[..., 0].std().item() * scales[0] == pytest.approx(expected, rel=0.06)
    errors = (mismatch.views - experience.windows[starts]).numpy() * scales
    # The newest reading, and the two before it, which its changes imply.
    readings = errors[:, 0], errors[:, 0] - errors[:, 3], errors[:, 0] - errors[:, 3] - errors[:, 6]
    np.testing.assert_allclose(np.cov(readings) / expected**2, np.eye(3), atol=0.15)
    assert not errors[:, 2:9:3].any() and not mismatch.noise[..., 2].any()
    mismatch, experience = drawn(list(range(20 * STEPS)))
    assert mismatch.views[:, 1].max() == experience.windows[:, 1].max()


@pytest.mark.extended
def test_only_the_rollouts_of_a_run_are_disturbed():
    def run(**given):
        algorithm, _ = started(learning_starts=20, replay_ratio=0.1, **given)
        algorithm._gradients.of_policy = lambda *parts, mismatch: mismatches.append(mismatch) or 0.0
        train(algorithm, 40)
        return algorithm.replay.newest(40)[0][:20].tobytes()

    mismatches = []
    plain = run()
    assert run(disturb=True, max_action_change=(10.0,)) != run(max_action_change=(10.0,))
    assert set(mismatches) == {None}
    assert run(disturb=True) == plain
    assert mismatches[-1].noise.any()
