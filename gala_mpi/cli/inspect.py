"""The command `gala-mpi inspect`, which prints a draft of a task file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi import output
from gala_mpi.errors import EXIT_OK, ConfigError, at_home, reaching
from gala_mpi.settings.schema import Positional

HELP = """Print a commented draft of a task file: gala-mpi inspect plant.fmu > task.toml

The draft has the plant's own names, units, limits and parameters. None of the
plant's code runs. Fill in the lines marked TODO, and train with --env task.toml.
The draft names the plant by the path given here, so save it in the current folder."""


@dataclass(frozen=True)
class InspectOptions:
    """The plant to describe."""

    plant: Positional[Path]
    """An .fmu file, or the folder of an OpenFOAM case that has a mesh."""


def run(options: InspectOptions) -> int:
    """Print the draft, and return the exit code. Raises UsageError."""
    output.say(draft_task(options.plant))
    return EXIT_OK


def draft_task(plant: Path) -> str:
    """Return the draft of a task file for the plant at this path. Raises UsageError."""
    from gala_mpi.plants.plant import PLANTS, plant_kind

    path = at_home("PLANT", plant)
    with reaching("PLANT", path):
        path.stat()
    for name in PLANTS:
        try:
            draft = plant_kind(name).draft(path)
        except (OSError, ValueError) as error:
            raise ConfigError.because("PLANT", str(error)) from error
        if draft is not None:
            return draft
    raise ConfigError("PLANT", str(plant), "an .fmu file, or the folder of an OpenFOAM case")
