"""The starts of a run, found by the files in its folder."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from gala_mpi.formats import LEASE_FORMAT, RUN_FORMAT
from gala_mpi.legacy.metrics_names import OLD_METRICS
from gala_mpi.runs.reader import DamagedError, RunError, head_of, read_file, refuse_newer

# In a rank's list of updates: of a rank whose checkpoints were gone.
NOT_ITS_OWN = 2**43
# Files that are missing or damaged are named up to so many.
NAMED = 20
JSON_BYTES = 2**16
FILE_NAME = re.compile(r"rank-(\d{5,9})\.h5")
# Of the folder of a start after the first; the first one's files lie in the run's own.
LATER = re.compile(r"segment-([1-9]\d{0,8})")


@dataclass(frozen=True)
class Segment:
    """One start of a run: its ranks' files, and what it went on from, if it did.

    `run_id`, `env_id`, `size`, `config` and `resumed` are the attributes of those names. `begins[rank]` has the
    `agent_steps` and the `update` that a rank counts from, if not 0. `nodes[rank]` is the name of its node, if its file
    has that. `damaged` are the ranks whose files cannot be read.
    """

    number: int
    run_id: str
    env_id: str
    size: int
    files: dict[int, Path]
    config: dict[str, Any]
    resumed: dict[str, Any] | None
    begins: dict[int, dict[str, Any]]
    nodes: dict[int, str]
    damaged: frozenset[int] = frozenset()

    def went_on(self, rank: int) -> int | None:
        """The update of its own that `rank` went on from, after which its rows of earlier segments are void.

        0 if the run began again, without a checkpoint; None in its first segment, and for a rank that took another's.
        """
        if self.resumed is None:
            return None
        if self.resumed["time_s"] == 0:
            return 0
        updates = self.resumed["updates"]
        return updates[rank] if rank < len(updates) and updates[rank] < NOT_ITS_OWN else None

    def saved_s(self, rank: int) -> float:
        """When `rank` wrote the checkpoint that it `went_on` from, if it continued a rollout from there; else 0."""
        times_s = (self.resumed or {}).get("times_s", [])
        return float(times_s[rank]) if rank < len(times_s) else 0.0


def segments_of(folder: Path, warn: Callable[[str], None]) -> list[Segment]:
    """The starts of the run in `folder`, in order, at least one. Raises RunError if there is none that can be read.

    Files that are left out since they are damaged are warned of.
    """
    if not folder.is_dir():
        raise RunError(f"{folder}: is no folder; expected the folder of a run")
    _check_formats(folder)
    files = _files_of(folder)
    if not files:
        raise RunError(f"{folder}: no file rank-00000.h5 or the like; expected the folder of a run")
    segments, run_id, damaged = list[Segment](), None, list[DamagedError]()
    for number, found in sorted(files.items()):
        heads, errors = _heads(found)
        damaged += errors.values()
        if not heads:
            continue
        first = heads[min(heads)]
        run_id = run_id or first["run_id"]
        for rank, head in heads.items():
            if head["run_id"] != run_id:
                raise RunError(
                    f"{found[rank]}: belongs to run {head['run_id']}, others here to {run_id}; expected one run"
                )
        segments.append(
            Segment(
                number=number,
                **{name: first[name] for name in ("run_id", "env_id", "size", "config", "resumed")},
                files={rank: found[rank] for rank in heads},
                begins={rank: head["resumed"] or {} for rank, head in heads.items()},
                nodes={rank: head["node"] for rank, head in heads.items()},
                damaged=frozenset(errors),
            )
        )
    if not segments:
        raise damaged[0]
    for error in damaged[:NAMED]:
        warn(str(error))
    return segments


def _check_formats(folder: Path) -> None:
    """Raise RunError if the run has a newer format. Metrics can be read without these two files."""
    for path, supported in ((folder / "run.json", RUN_FORMAT), (folder / "lease.json", LEASE_FORMAT)):
        with contextlib.suppress(OSError, ValueError, AttributeError, RecursionError):
            if path.is_file() and path.stat().st_size <= JSON_BYTES:
                refuse_newer(path, json.loads(path.read_bytes()).get("format"), supported)


def _files_of(folder: Path) -> dict[int, dict[int, Path]]:
    """The run's metrics by segment and rank, in either layout."""
    files = {0: _ranks_of(folder)}
    for path in folder.iterdir():
        if later := LATER.fullmatch(path.name):
            files.setdefault(int(later[1]), {}).update(_ranks_of(path))
        elif old := OLD_METRICS.fullmatch(path.name):
            files.setdefault(int(old["segment"]), {})[int(old["rank"])] = path
    return {number: found for number, found in files.items() if found}


def _ranks_of(folder: Path) -> dict[int, Path]:
    """The files of ranks in a segment's folder."""
    if not folder.is_dir():
        return {}
    return {int(match[1]): path for path in folder.iterdir() if (match := FILE_NAME.fullmatch(path.name))}


def _heads(files: dict[int, Path]) -> tuple[dict[int, dict[str, Any]], dict[int, DamagedError]]:
    """What `head_of` gives of each rank's file, or what is wrong with it."""
    heads, errors = {}, {}
    for rank, path in sorted(files.items()):
        try:
            heads[rank] = read_file(path, partial(head_of, path))
        except DamagedError as error:
            errors[rank] = error
    return heads, errors
