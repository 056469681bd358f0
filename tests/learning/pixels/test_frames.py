"""Frames by the statistics of their pixels: what moves stands out, in training and in play alike."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from gymnasium import spaces

from gala_mpi.envs.spaces import Observations
from gala_mpi.learning.pixels.frames import FARTHEST, LEAST_DEVIATION, NormalisedFrames, count_pixels
from gala_mpi.settings import EnvironmentConfig

SEEN = Observations.of(spaces.Box(0, 255, (4, 9, 7), np.uint8))
CPU = torch.device("cpu")


def stacks(count: int, seed: int = 0) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(seed).integers(60, 120, (count, 4, 9, 7), np.uint8))


def test_a_pixel_goes_by_the_newest_frames_of_all_groups_so_far() -> None:
    inputs, shown = NormalisedFrames(SEEN, np.zeros((3, 63)), CPU), stacks(12)
    inputs.observe([shown[:3], shown[3:6]])
    inputs.observe([shown[6:9], shown[9:]])
    newest = shown[:, -1].double()
    expected = (shown - newest.mean(0)) / (newest.var(0, correction=0) + LEAST_DEVIATION**2).sqrt()
    torch.testing.assert_close(inputs.of(shown), expected.float())


def test_a_ball_stands_out_and_neither_the_background_nor_a_black_frame_does() -> None:
    inputs, shown = NormalisedFrames(SEEN, np.zeros((3, 63)), CPU), torch.full((2, 4, 9, 7), 87, dtype=torch.uint8)
    inputs.observe([shown])
    shown[0, 3, 2, 5], shown[0, 2, 1, 1], shown[1, :3] = 236, 0, 0
    expected = torch.zeros(shown.shape)
    expected[0, 3, 2, 5], expected[0, 2, 1, 1] = FARTHEST, -FARTHEST
    assert torch.equal(inputs.of(shown), expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("as_numbers", [False, True])
def test_what_is_written_is_what_is_played_with(dtype: torch.dtype, as_numbers: bool) -> None:
    inputs, shown = NormalisedFrames(SEEN, np.zeros((3, 63)), CPU, as_numbers=as_numbers), stacks(5, 1)
    inputs.observe([stacks(4)])
    shown[1, :2], shown[2, 3, 4], shown[3, 0, 0] = 0, 255, 0
    written = inputs.make(5, dtype, CPU)
    inputs.write(shown, written)
    assert written.shape == ((5, 252) if as_numbers else shown.shape)
    assert torch.equal(written, inputs.of(shown).to(dtype))


def test_statistics_that_others_change_count_from_the_next_rollout_on() -> None:
    """A learner may go over a rollout again, and must see what the policy saw."""
    moments, shown = np.zeros((3, 63)), stacks(4)
    inputs = NormalisedFrames(SEEN, moments, CPU)
    inputs.observe([shown])
    before = inputs.of(shown)
    moments[1] += 20
    assert torch.equal(inputs.of(shown), before)
    inputs.observe([shown])
    assert inputs.of(shown).mean() < before.mean() - 0.2
    assert torch.equal(NormalisedFrames(SEEN, moments, CPU).of(shown), inputs.of(shown))


def test_the_setting_is_for_atari_alone() -> None:
    settings = [("ALE/Pong-v5", True), ("ALE/Pong-v5", False), ("MinAtar/Breakout-v1", True)]
    assert [count_pixels(EnvironmentConfig(env, normalise_frames=asked), SEEN) for env, asked in settings] == [63, 0, 0]
