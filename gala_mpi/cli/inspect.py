"""Draft a task file for a plant: gala-mpi inspect PLANT. Local, without MPI."""

from __future__ import annotations

from pathlib import Path

from gala_mpi.errors import ConfigError, UsageError, at_home, reaching

USAGE = "usage: gala-mpi inspect PLANT > task.toml"
HELP = f"""{USAGE}

PLANT is an .fmu file, or the folder of an OpenFOAM case that has a mesh.

Print a commented draft of a task file, with the plant's own names, units, limits and parameters. It runs none of the
plant's code. Fill in the lines marked TODO, and train with --env task.toml.

The draft names the plant by the path given here, so save it in the current folder."""


def help_text(_args: list[str]) -> str:
    """What `gala-mpi inspect --help` prints."""
    return HELP


def report(args: list[str]) -> str:
    """What `gala-mpi inspect` prints. Raises UsageError."""
    from gala_mpi.plants.plant import PLANTS, plant_kind

    if len(args) != 1 or not args[0] or args[0].startswith("-"):
        raise UsageError(f"inspect: expected the path of one plant; {USAGE}")
    path = at_home("PLANT", Path(args[0]))
    with reaching("PLANT", path):
        path.stat()
    for name in PLANTS:
        try:
            draft = plant_kind(name).draft(path)
        except (OSError, ValueError) as error:
            raise ConfigError.because("PLANT", str(error)) from error
        if draft is not None:
            return draft
    raise ConfigError("PLANT", args[0], "an .fmu file, or the folder of an OpenFOAM case")
