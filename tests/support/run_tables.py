"""What several test modules share with test_training.py."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np


def rows(folder: Path, rank: int, table: str) -> np.ndarray:
    with h5py.File(folder / f"rank-{rank:05d}.h5", "r", swmr=True, locking=False) as file:
        return file[table][:]
