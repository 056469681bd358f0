"""Environments of the extras are trained by their ids, and simulators in processes of their own leave none behind."""

from __future__ import annotations

import platform
import sys
from pathlib import Path

import h5py
import pytest
from conftest import Mpi
from several import train_all

SHORT = ("--preset", "cartpole", "--simulators", "4", "--total-steps", "600", "--max-episode-steps", "20")
SHORT += ("--budget", "per-rank")


@pytest.mark.slow
@pytest.mark.extended
def test_box2d_mujoco_and_minatar_are_trained(one_mpi: Mpi, tmp_path: Path) -> None:
    runs = {
        "box2d": (*SHORT, "--env", "LunarLander-v3", "--env-kwargs", "gravity=-5"),
        "mujoco": (*SHORT, "--env", "HalfCheetah-v5", "--workers", "2"),
        "minatar": (*SHORT, "--env", "MinAtar/Breakout-v1"),
    }
    if sys.version_info >= (3, 14) or platform.machine() != "x86_64":
        del runs["box2d"]  # It has no wheel there.
    train_all(one_mpi, 2, runs, tmp_path)
    for name in runs:
        with h5py.File(next((tmp_path / name).rglob("rank-00000.h5")), swmr=True) as file:
            assert len(file["episodes"]) and max(file["episodes"]["length"]) <= 20
