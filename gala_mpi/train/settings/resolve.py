"""The settings of a run, read together with the stored runs and the kind of simulator that they name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import ConfigError, at_home, reaching
from gala_mpi.runs.resume import check_algorithm
from gala_mpi.runs.run_folder import saved_config, trained_config
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.derive import derive
from gala_mpi.settings.resolve import apply_flags
from gala_mpi.settings.sourced import Sourced


@dataclass
class Resolution:
    """The settings of a run.

    Attributes:
        settings: Each value, with its source.
        resumed: The stored settings of the run that is resumed.
        notes: Lines for the start of the output, such as what has changed since then.
    """

    settings: Sourced
    resumed: TrainConfig | None
    notes: list[str] = field(default_factory=list)


def resolve(flags: Mapping[str, Any], base: TrainConfig | None = None, size: int = 1) -> Resolution:
    """Derive the settings for a job of `size` ranks, without looking at the environment. Raises ConfigError."""
    resolution = read_sources(flags, base)
    derive(resolution.settings, learning_ranks(resolution.settings, size))
    return resolution


def read_sources(flags: Mapping[str, Any], base: TrainConfig | None) -> Resolution:
    """Put the `flags` over their preset or stored run. `base` takes the preset's place. Raises ConfigError."""
    resumed = saved_run(flags["resume"]) if "resume" in flags else None
    settings = apply_flags(
        flags,
        lambda environment: kind_of(environment).default_settings(),
        config=base,
        resumed=resumed,
        read_trained=trained_run,
    )
    if resumed is not None:
        # This comes before the new algorithm refuses settings that were made for the old one.
        check_algorithm(resumed.learner.algorithm, settings.values["algorithm"], flags["resume"])
    return Resolution(settings, resumed)


def learning_ranks(settings: Sourced, size: int) -> int:
    """Return how many of a job's `size` ranks learn. The others only help to run a simulator."""
    return max(size // settings.config.environment.ranks_per_simulator, 1)


def saved_run(resume: Path) -> TrainConfig | None:
    """Read the settings of the run to be resumed, or None if it was killed before it had any. Raises ConfigError."""
    folder = at_home("resume", resume)
    with reaching("resume", resume):
        if not folder.is_dir():
            what = "the folder of a run, not a file" if folder.exists() else "the folder of a run; there is none here"
            raise ConfigError("resume", str(resume), what)
    return saved_config(folder)


def trained_run(init_from: Path) -> TrainConfig:
    """Read the settings of the run whose policy a new one starts from. Raises ConfigError."""
    return trained_config(at_home("init_from", init_from), "init_from")
