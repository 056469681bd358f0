"""The starts of a run, found by the files of metrics in its folder."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from gala_mpi.formats import LEASE_FORMAT, RUN_FORMAT, JsonFile, NewerFormatError
from gala_mpi.runs.checkpoint import LARGEST_COUNT
from gala_mpi.runs.lease import LEASE_FILE
from gala_mpi.runs.reader import Begin, DamagedError, Header, NewerRunError, RunError, read_header, read_metrics_file
from gala_mpi.runs.run_folder import RUN_FILE, metrics_files, segments_with_metrics

# At most this many missing or damaged files are named.
NAMED = 20


@dataclass(frozen=True)
class Segment:
    """One start of a run.

    Attributes:
        number: It counts the run's starts from 0.
        run_id: As in the header of its lowest rank.
        env_id: Likewise.
        size: Likewise.
        config: Likewise.
        resumed: What that rank resumed from; None in the first segment.
        files: The readable files of metrics, by rank.
        begins: What each of those ranks counts from.
        nodes: The name of each of those ranks' node; empty if its file lacks that.
        damaged: The ranks whose files cannot be read.
    """

    number: int
    run_id: str
    env_id: str
    size: int
    config: dict[str, Any]
    resumed: Begin | None
    files: dict[int, Path]
    begins: dict[int, Begin]
    nodes: dict[int, str]
    damaged: frozenset[int] = frozenset()

    @property
    def begin_s(self) -> float:
        """The training time at which it began."""
        return self.resumed.time_s if self.resumed else 0.0

    def went_on(self, rank: int) -> int | None:
        """Return the update of its own that a rank resumed from, after which its rows of earlier segments are void.

        It is 0 if the run began again without a checkpoint, and None in the first segment, and for a rank that took
        another's checkpoint.
        """
        if self.resumed is None:
            return None
        if self.resumed.time_s == 0:
            return 0
        updates = self.resumed.updates
        return updates[rank] if rank < len(updates) and updates[rank] < LARGEST_COUNT else None

    def saved_s(self, rank: int) -> float:
        """Return when a rank wrote the checkpoint that it resumed from, if it continued a rollout from it; else 0."""
        times_s = self.resumed.times_s if self.resumed else []
        return times_s[rank] if rank < len(times_s) else 0.0


def segments_of(folder: Path, warn: Callable[[str], None]) -> list[Segment]:
    """Read the starts of a run, in order. Raises RunError if none can be read; `warn` names damaged files."""
    if not folder.is_dir():
        raise RunError(f"{folder}: is no folder; expected the folder of a run")
    _refuse_newer_run(folder)
    segments: list[Segment] = []
    damaged: list[DamagedError] = []
    for number in segments_with_metrics(folder):
        files = metrics_files(folder, number)
        headers: dict[int, Header] = {}
        for rank, path in files.items():
            try:
                headers[rank] = read_metrics_file(path, partial(read_header, path))
            except DamagedError as error:
                damaged.append(error)
        if not headers:
            continue
        segments.append(_segment(number, files, headers))
        run_id = segments[0].run_id
        for rank, header in headers.items():
            if header.run_id != run_id:
                reason = f"belongs to run {header.run_id}, others here to {run_id}; expected one run"
                raise RunError(f"{files[rank]}: {reason}")
    if not segments and not damaged:
        raise RunError(f"{folder}: no file rank-00000.h5 or the like; expected the folder of a run")
    if not segments:
        raise damaged[0]
    for error_of_file in damaged[:NAMED]:
        warn(str(error_of_file))
    return segments


def _segment(number: int, files: dict[int, Path], headers: dict[int, Header]) -> Segment:
    first = headers[min(headers)]
    return Segment(
        number=number,
        run_id=first.run_id,
        env_id=first.env_id,
        size=first.size,
        config=first.config,
        resumed=first.resumed,
        files={rank: files[rank] for rank in headers},
        begins={rank: header.begin for rank, header in headers.items()},
        nodes={rank: header.node for rank, header in headers.items()},
        damaged=frozenset(files.keys() - headers.keys()),
    )


def _refuse_newer_run(folder: Path) -> None:
    """Raise RunError if the run has a newer format. Metrics can be read without these two files."""
    for file in (JsonFile(RUN_FILE, dict, RUN_FORMAT), JsonFile(LEASE_FILE, dict, LEASE_FORMAT)):
        try:
            with contextlib.suppress(OSError):
                file.read_if_intact(folder)
        except NewerFormatError as error:
            raise NewerRunError(f"{folder / file.name}: {error}") from error
