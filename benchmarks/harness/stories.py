"""Whole runs that are made up, with answers that are known: who is slow, when speed drops, whether it learns.

Their files are as a run writes them, with rows by the million if need be.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.run_folder import rank_file
from gala_mpi.runs.schema import TABLES
from gala_mpi.settings import TrainConfig

STEPS, EVERY = 40, 10
DTYPES = {table.name: table.dtype(64) for table in TABLES}


@dataclass(frozen=True)
class Story:
    """What happens in a run of so many ranks and minutes, each of which writes so many rows of updates."""

    ranks: int = 4
    minutes: float = 20.0
    rows: int = 240
    learns: bool = True
    slow: Mapping[int, float] = field(default_factory=dict)
    """By rank: how many times as long its simulators take."""
    drops_at_min: Mapping[int, float] = field(default_factory=dict)
    """By rank: when its simulators begin to take three times as long."""
    drifts: bool = False
    """Whether ranks go ways of their own."""
    killed_at_min: Mapping[int, float] = field(default_factory=dict)
    episodes: int = 400
    """Of each rank."""
    about: Mapping[str, Any] = field(default_factory=dict)
    """More attributes of each file."""


def make(folder: Path, story: Story) -> Path:
    """Write the run; its folder."""
    config = TrainConfig()
    common = np.random.default_rng(1).normal(size=(10**4, 64)).cumsum(axis=0)
    for rank in range(story.ranks):
        path = rank_file(folder, rank)
        path.parent.mkdir(parents=True, exist_ok=True)
        sources = {(rank - 1) % story.ranks, (rank + 1) % story.ranks} - {rank}
        attributes = {
            "mixing": {0: dict.fromkeys(sources, 1 / (1 + len(sources)))},
            **{"run_id": "made-up", "rank": rank, "size": story.ranks, "env_id": "ALE/Pong-v5", "t0": 0.0},
            **{"config": config.as_dict(), "topology": "ring", "started": "2026-01-02T03:04:05+00:00"},
            **{"node": f"node{rank // 16:02d}", "mpi_library": "MPICH 5.0.2", "versions": {"torch": "2.13.0"}},
            **story.about,
        }
        Recorder(path, attributes, config.record, seed=1).close()
        with h5py.File(path, "a", libver=("v110", "v110")) as file:
            # The lengths of sketches are those of the configuration.
            for name, rows in _rows(rank, story, common).items():
                if name == "sketches":
                    rows = _longer(rows, file[name].dtype)
                file[name].resize((len(rows),))
                file[name][:] = rows
            if rank in story.killed_at_min:
                # As a killed rank leaves it.
                file.swmr_mode = True
                file.flush()
                shutil.copy(path, folder / "open")
        if rank in story.killed_at_min:
            (folder / "open").replace(path)
    return folder


def _longer(rows: np.ndarray, dtype: np.dtype) -> np.ndarray:
    longer = np.zeros(len(rows), dtype)
    for name in ("time_s", "update", "norm"):
        longer[name] = rows[name]
    longer["sketch"][:, :64] = rows["sketch"]
    return longer


def _rows(rank: int, story: Story, common: np.ndarray) -> dict[str, np.ndarray]:
    """The rows of a rank by table."""
    rng = np.random.default_rng([2, rank])
    end_s = 60 * story.killed_at_min.get(rank, story.minutes)
    # Of an update: half of it the simulators, a third the gradient.
    whole_s = 60 * story.minutes / story.rows / EVERY
    spent, times = [], [0.0]
    while times[-1] < end_s:
        factor = story.slow.get(rank, 1.0)
        if times[-1] >= 60 * story.drops_at_min.get(rank, np.inf):
            factor *= 3
        spent.append(0.5 * factor)
        times.append(times[-1] + EVERY * whole_s * (0.5 + spent[-1]))
    time_s = np.array(times[1:])
    simulators_s = EVERY * whole_s * np.cumsum(spent)
    number = np.arange(1, len(time_s) + 1)
    progress = time_s / (60 * story.minutes)
    rows = {name: np.zeros(len(time_s), DTYPES[name]) for name in ("updates", "profile")}
    for table in rows.values():
        table["time_s"], table["update"] = time_s, EVERY * number
    updates, profile = rows["updates"], rows["profile"]
    updates["agent_steps"] = STEPS * EVERY * number
    updates["entropy"] = 1.79 - 0.8 * progress * story.learns + rng.normal(0, 0.02, len(time_s))
    updates["explained_variance"] = 0.8 * progress * story.learns + 0.1 + rng.normal(0, 0.03, len(time_s))
    updates["value_loss"] = 0.02 + rng.exponential(0.01, len(time_s))
    updates["grad_norm"] = 0.3 + rng.exponential(0.1, len(time_s))
    updates["policy_loss"] = rng.normal(0, 0.01, len(time_s))
    updates["update_norm"] = 0.01
    updates["messages_mixed"] = EVERY * number
    updates["messages_dropped"] = EVERY * number // 20
    updates["staleness"] = rng.integers(0, 2, len(time_s))
    profile["emulator_s"] = simulators_s
    for part, share in (("forward_s", 0.1), ("loss_s", 0.05), ("backward_s", 0.25), ("optimiser_s", 0.05)):
        profile[part] = share * whole_s * EVERY * number
    profile["exchange_s"] = 0.05 * whole_s * EVERY * number

    episodes = np.zeros(int(story.episodes * end_s / (60 * story.minutes)), DTYPES["episodes"])
    at = np.sort(rng.uniform(0, end_s, len(episodes)))
    episodes["time_s"], episodes["length"] = at, 800
    episodes["env_index"] = np.arange(len(at)) % TrainConfig().environment.simulators
    episodes["update"] = np.interp(at, time_s, updates["update"]) + 1
    episodes["agent_steps"] = np.interp(at, time_s, updates["agent_steps"])
    level = 38 / (1 + np.exp(-12 * (at / (60 * story.minutes) - 0.5))) if story.learns else 0.0
    episodes["episode_return"] = np.clip(np.round(-20.5 + level + rng.normal(0, 1.5, len(at))), -21, 21)

    sources = sorted({(rank - 1) % story.ranks, (rank + 1) % story.ranks} - {rank})
    heard = np.zeros((len(time_s), len(sources)), DTYPES["neighbours"])
    for index, source in enumerate(sources):
        heard["rank"][:, index] = source
        heard["lost"][:, index] = time_s > 60 * story.killed_at_min.get(source, np.inf) + 30
    heard["time_s"], heard["update"] = time_s[:, None], updates["update"][:, None]
    heard["staleness"] = rng.integers(0, 3, heard.shape)
    heard["message_age_s"] = rng.gamma(2.0, whole_s, heard.shape)
    heard["distance"] = 0.2

    every_s = TrainConfig().record.sketch_every_s
    sketches = np.zeros(int(end_s / every_s), DTYPES["sketches"])
    instants = np.arange(len(sketches))
    sketches["time_s"] = instants * every_s + 0.1
    sketches["update"] = np.interp(sketches["time_s"], time_s, updates["update"]) + 1
    own = rng.normal(size=(len(instants), 64))
    own = own.cumsum(axis=0) if story.drifts else own / 5
    sketches["sketch"] = 20 + (0.0 if story.drifts else 1.0) * common[instants] / 5 + own
    sketches["norm"] = np.linalg.norm(sketches["sketch"], axis=1)
    rows["events"], rows["memory"] = np.zeros(1, DTYPES["events"]), np.zeros(len(instants), DTYPES["memory"])
    rows["events"]["kind"], rows["events"]["text"] = b"warning", "the disk is slow \N{SNAIL}".encode()
    rows["memory"]["time_s"], rows["memory"]["resident_bytes"] = sketches["time_s"], 3e8
    rows["memory"]["host_free_bytes"] = 6e10
    return {**rows, "episodes": episodes, "neighbours": heard.ravel(), "sketches": sketches}
