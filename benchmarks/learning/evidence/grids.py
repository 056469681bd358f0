"""Questions as grids of runs, read from the TOML files beside this one.

    [common]     settings of `gala-mpi train`, by their names in presets, that all runs share
    [[grid]]     the same, and `ranks`; a list stands for one run with each of its values, in all combinations
    [[quick]]    the smallest grid that shows the claim

A value may be a table of settings that go together. Its own name means nothing:

    size = [{ ranks = 2, total_steps = 80_000 }, { ranks = 4, total_steps = 160_000 }]

Three names are labels, which change nothing in a run: `method` and `all_simulators` for the analysis, and `level`, a
mean return to which steps and seconds are counted. The method stable-baselines3 is no label: that program makes the
run, with `env`, `seed` and `total_steps` alone. Questions that have the same run share it.

A run that names no preset has gala-atari, whatever the default of its task is.

Runs come in the order of the file, and within a grid the first list changes slowest: put `seed` first, and a question
that is interrupted has whole seeds.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
# Of `gala-mpi train` none is called so: it is the launcher's.
RANKS = "ranks"
LABELS = ("method", "all_simulators", "level")
PEER, OF_PEER = "stable-baselines3", ("env", "seed", "total_steps")


@dataclass(frozen=True)
class Cell:
    """One run: its settings by name, `ranks` among them."""

    settings: dict[str, Any]

    @property
    def name(self) -> str:
        """Of its folder: the same for the same settings, in whatever order and file they stand."""
        return hashlib.sha256(json.dumps(self._effective, sort_keys=True).encode()).hexdigest()[:12]

    @property
    def is_peer(self) -> bool:
        """Whether stable-baselines3 makes it."""
        return self.settings.get("method") == PEER

    @property
    def level(self) -> float | None:
        """The mean return to which steps and seconds are counted, if there is one."""
        return self.settings.get("level")

    @property
    def _effective(self) -> dict[str, Any]:
        return {name: value for name, value in self.settings.items() if name not in LABELS}

    @property
    def options(self) -> list[str]:
        """What `gala-mpi train`, or the peer, is told."""
        given = {name: value for name, value in self._effective.items() if name != RANKS}
        if not self.is_peer:
            given.setdefault("preset", "gala-atari")
        return [text for name, value in given.items() for text in _option(name.replace("_", "-"), value)]

    def has(self, conditions: list[str]) -> bool:
        """Whether one of them holds for each setting that they name; each is `setting=value`."""
        met = {name for name, value in self.settings.items() if f"{name}={value}" in conditions}
        return met == {condition.partition("=")[0] for condition in conditions}


def _option(name: str, value: object) -> list[str]:
    """A setting that is true or false is an option without a value."""
    if isinstance(value, bool):
        return [f"--{name}" if value else f"--no-{name}"]
    return [f"--{name}", str(value)]


def questions() -> list[str]:
    """The names of all questions."""
    return sorted(path.stem for path in HERE.glob("*.toml"))


def cells(question: str, *, quick: bool) -> list[Cell]:
    """The runs of a question, each once."""
    text = tomllib.loads((HERE / f"{question}.toml").read_text("utf-8"))
    found = {}
    for grid in text["quick" if quick else "grid"]:
        settings = {**text.get("common", {}), **grid}
        values = [value if isinstance(value, list) else [value] for value in settings.values()]
        for chosen in itertools.product(*values):
            cell = Cell({})
            for name, value in zip(settings, chosen, strict=True):
                cell.settings.update(value if isinstance(value, dict) else {name: value})
            if cell.is_peer:
                cell = Cell({name: value for name, value in cell.settings.items() if name in (*OF_PEER, *LABELS)})
            found[cell.name] = cell
    return list(found.values())
