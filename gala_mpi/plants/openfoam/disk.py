"""Keeps a full disk from ending a run, or from passing for a flow that has diverged.

OpenFOAM does not report a write that fails. Its rows are then missing, or it crashes on a file that is cut short.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.workers.reaper import private_folder

# With less room than this a disk counts as full.
LEAST_ROOM_BYTES = 2**20


def is_full(folder: Path) -> bool:
    """Whether a file of LEAST_ROOM_BYTES cannot be written there. Unlike the free space, that also shows a quota."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            os.posix_fallocate(file.fileno(), 0, LEAST_ROOM_BYTES)
    except OSError as error:
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return False


@contextlib.contextmanager
def naming_full_disk(folder: Path) -> Iterator[None]:
    """Turn any error into a fault of the simulator that names the cause, if the disk of this folder is full."""
    try:
        yield
    except Exception as error:
        if is_full(folder):
            raise RuntimeError(f"the solver cannot work in {folder}, whose disk is full; free some space") from error
        raise


@contextlib.contextmanager
def working_folder(instance: Instance) -> Iterator[Path]:
    """Provide a simulator's own folder or, if the run's disk is full, a temporary one."""
    if not is_full(instance.root):
        yield instance.folder
    else:
        with private_folder() as root:
            yield replace(instance, root=root).folder
