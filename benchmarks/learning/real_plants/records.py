"""The players, and the file of results, with a line of JSON for each run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from suite.peers import DROQ, SMALL_DROQ
from suite.raw_files import read_as

NO_CONTROL = "no-control"
CONTROLLER = "controller"
MBPO = "mbpo"
FIXED = {NO_CONTROL: "no control", CONTROLLER: "simple controller"}
OURS = {"model-based": "model-based", "sac": "SAC", "ppo": "PPO"}
PEERS = {DROQ: "DroQ", SMALL_DROQ: "DroQ, small", MBPO: "MBPO, small"}
TITLES = FIXED | OURS | PEERS


@dataclass(frozen=True)
class Run:
    """A player on a plant. It equals its own result, whose `curve` has steps and mean returns; None has diverged."""

    player: str
    plant: str
    ranks: int = 1
    budget: int = 0
    seed: int = 0
    settings: dict[str, Any] = field(default_factory=dict)
    version: str = ""
    curve: list[tuple[int, float | None]] = field(default_factory=list, compare=False)
    processor_s: float = field(default=0.0, compare=False)
    machine: str = field(default="", compare=False)


def read(path: Path) -> list[Run]:
    """The runs in a file, if it exists. Raises ValueError."""
    return read_as(Run, path)
