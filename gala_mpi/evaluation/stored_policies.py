"""Finds the newest and the best checkpoints of a run, which ranks may write and remove meanwhile.

One that is gone, or damaged, is no error as long as its rank has another.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from gala_mpi.errors import ConfigError
from gala_mpi.runs.checkpoint import (
    PARAMETERS,
    Checkpoint,
    CheckpointError,
    CheckpointFolder,
    Facts,
    NewerCheckpointError,
    ranks_with_checkpoints,
    read,
    read_facts,
)
from gala_mpi.runs.run_folder import run_id_of

# Above any policy: what is larger is no checkpoint.
LARGEST_BYTES = 2**36
# While a rank writes, all checkpoints that were listed may be gone.
LISTINGS = 3
log = logging.getLogger(__name__)


def none_usable(run: Path) -> ConfigError:
    """Make the error for a run whose checkpoints are all damaged."""
    return ConfigError.because("RUN", f"{run} has no checkpoint that can be used; restore its checkpoints folder")


def list_members(run: Path) -> list[Facts]:
    """List the facts of the newest checkpoint of each rank that the last start had. Raises ConfigError if none has."""
    # A rank has its folder before its first checkpoint is whole.
    if not any(path for rank in ranks_with_checkpoints(run) for path in _newest_paths(run, rank)):
        raise ConfigError.because("RUN", f"{run} has no checkpoint yet; wait for the first one")
    facts = [one for rank in ranks_with_checkpoints(run) if (one := _newest_facts(run, rank)) is not None]
    if not facts:
        raise none_usable(run)
    # A run that went on with fewer ranks has left the others' behind.
    size = max(facts, key=lambda one: one.segment).size
    return [one for one in facts if one.rank < size]


def list_best(run: Path, members: list[Facts]) -> list[tuple[Path, Facts]]:
    """List the ranks' best checkpoints in the task of the newest `members`, the highest return first."""
    # A run may have resumed in another environment, in which some rank is not the best yet.
    scoring = max(members, key=lambda one: one.segment).task
    candidates: list[tuple[Path, Facts]] = []
    for rank in ranks_with_checkpoints(run):
        for path in CheckpointFolder(run, rank).best_files():
            try:
                if (facts := read_facts(path)).task == scoring:
                    candidates.append((path, facts))
            except NewerCheckpointError:
                read_usable(run, path)
            except CheckpointError as error:
                log.warning("%s", error)
    return sorted(candidates, key=lambda one: (one[1].best_return, one[0]), reverse=True)


def read_newest(run: Path, rank: int) -> Checkpoint | None:
    """Read the newest checkpoint of a rank that can be used."""
    return next((one for path in _newest_paths(run, rank) if (one := read_usable(run, path)) is not None), None)


def read_usable(run: Path, path: Path) -> Checkpoint | None:
    """Read a checkpoint. Return None if it cannot be used, with a warning unless it is merely gone."""
    try:
        checkpoint = read(path, LARGEST_BYTES)
        if checkpoint.facts.run_id != run_id_of(run, "RUN"):
            raise CheckpointError(f"{path}: cannot be used: it belongs to another run")
        if not all(np.isfinite(value).all() for key, value in checkpoint.tensors.items() if key.startswith(PARAMETERS)):
            raise CheckpointError(f"{path}: cannot be used: its parameters are not finite")
    except NewerCheckpointError as error:
        raise ConfigError.because("RUN", str(error)) from error
    except CheckpointError as error:
        if path.exists():
            log.warning("%s", error)
        return None
    return checkpoint


def _newest_facts(run: Path, rank: int) -> Facts | None:
    for path in _newest_paths(run, rank):
        try:
            return read_facts(path)
        except NewerCheckpointError:
            # Raises, unless the digest shows that the file is merely damaged.
            read_usable(run, path)
        except CheckpointError:
            continue
    return None


def _newest_paths(run: Path, rank: int) -> Iterator[Path]:
    """Yield a rank's checkpoints, the newest first, and look again if some have come meanwhile."""
    listed: set[Path] = set()
    for _ in range(LISTINGS):
        try:
            paths = [path for path in CheckpointFolder(run, rank).newest_first() if path not in listed]
        except (CheckpointError, OSError) as error:
            raise ConfigError("RUN", str(run), f"a run whose checkpoints can be read ({error})") from error
        yield from paths
        listed.update(paths)
