"""Noise in the parameters has its norm, is fixed by its stream, and leaves nothing behind."""

from __future__ import annotations

import pytest
import torch

from gala_mpi.learning.optimisers import perturbed


def noise_of(norm: float, stream: tuple[int, ...]) -> torch.Tensor:
    data = torch.zeros(1000)
    with perturbed(data, norm, stream):
        return data.clone()


def test_each_stream_has_a_direction_of_its_own() -> None:
    noise = noise_of(0.5, (1, 0, 7))
    assert float(noise.norm()) == pytest.approx(0.5) and torch.equal(noise, noise_of(0.5, (1, 0, 7)))
    assert all(abs(noise @ noise_of(0.5, other)) < 0.05 for other in ((2, 0, 7), (1, 1, 7), (1, 0, 8)))
    assert not noise_of(0, (1, 0, 7)).any()


def test_a_step_stays_and_the_noise_goes_after_an_error_too() -> None:
    data = torch.ones(1000)
    with pytest.raises(KeyError), perturbed(data, 3.0, (1,)):
        data += 1
        raise KeyError
    torch.testing.assert_close(data, torch.full((1000,), 2.0))
