"""Finds where --replay-from has the corrections of another base controller, which stand for other actions."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from gala_mpi.control.controller_digests import edited_parts
from gala_mpi.errors import UsageError
from gala_mpi.runs.controller_file import read_digests
from gala_mpi.runs.datasets.loading import run_of
from gala_mpi.runs.run_folder import saved_config
from gala_mpi.settings import EnvironmentConfig


def controller_differences(source: Path, own: EnvironmentConfig) -> str:
    """Say how the base controller of a source of transitions differs from the `own` one; empty if it does not."""
    if own.base_controller is None:
        return ""
    try:
        return "; ".join(_differences(run_of(source), own))
    except (UsageError, OSError):
        # Transitions need no other file of their run, and their loading reports its own faults.
        return ""


def _differences(run: Path, own: EnvironmentConfig) -> Iterator[str]:
    if (config := saved_config(run, "replay_from")) is None:
        return
    theirs = config.environment
    if theirs.max_correction != own.max_correction:
        yield f"--max-correction is {theirs.max_correction} there, but {own.max_correction} here"
    if theirs.base_controller != own.base_controller:
        yield f"--base-controller is {theirs.base_controller or 'not given'} there, but {own.base_controller} here"
    elif own.base_controller and edited_parts(read_digests(run), own.base_controller):
        yield f"--base-controller {own.base_controller} has been edited since"
