"""What all ranks hold together: what is compared before a mean, and what holds after it."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from conftest import SUPPORT, Mpi
from torch import nn

from gala_mpi.gossip.consensus import average_all
from gala_mpi.gossip.state import FlatArray


class Alone:
    """The collectives of a single rank, which keep what it gave."""

    rank, size = 0, 1

    def __init__(self) -> None:
        self.given: list[npt.NDArray[Any]] = []

    def sum(self, mine: npt.NDArray[Any], timeout_s: float, what: str) -> npt.NDArray[Any]:
        self.given.append(mine)
        return mine.copy()


def test_no_two_layouts_of_buffers_pass_for_one() -> None:
    marks = set()
    for number in range(1000):
        model, ranks = nn.Module(), Alone()
        model.register_buffer(f"buffer{number}", torch.zeros(1))
        average_all(FlatArray(np.zeros(1, np.float32)), ranks, 1.0, buffers=True, model=model)
        marks.add(ranks.given[0].tobytes())
    assert len(marks) == 1000


@pytest.mark.extended
def test_who_has_taken_the_mean_has_diverged_no_longer(one_mpi: Mpi) -> None:
    done = one_mpi.run(3, "-m", "mpi4py", str(SUPPORT / "programs" / "mean_on_device.py"))
    assert done.returncode == 0 and done.stdout.count("ok") == 3, done.stderr
