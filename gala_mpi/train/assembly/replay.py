"""Assembly of a replay from disk: the run's own transitions, and those of --replay-from. Each file has one reader."""

from __future__ import annotations

import logging
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np

from gala_mpi.config import TrainConfig
from gala_mpi.datasets.loading import joined, load, newest
from gala_mpi.datasets.recording import AGENT_BITS
from gala_mpi.datasets.spaces import Spaces
from gala_mpi.envs.spaces import Array
from gala_mpi.errors import ConfigError
from gala_mpi.learning.algorithms.base import Earlier
from gala_mpi.learning.algorithms.sac.replay import capacity
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.storage.comparable import environment_of
from gala_mpi.storage.resume import Resumption
from gala_mpi.storage.transitions import CHECKSUM, examine, transition_files
from gala_mpi.train.rank import Setup
from gala_mpi.units import in_units

# Under all-reduce each rank replays a part, which is dealt out in stretches of so many steps.
STRETCH = 32
# MPI counts the bytes of a message in an int.
MOST_LOADED_MB = 2000
log = logging.getLogger(__name__)


def load_replay(
    config: TrainConfig, setup: Setup, spaces: Spaces, resumption: Resumption | None
) -> tuple[Earlier, Resumption | None, list[str]]:
    """What the replay starts with; the resumption with the steps paid since its checkpoints; and lines on both.

    Collective. Raises UsageError on all ranks.
    """
    comm, room = setup.comm, capacity(spaces.row, min(config.learner.replay_mb, MOST_LOADED_MB))
    prior, lines = comm.bcast(
        on_all_ranks(comm, lambda: load_prior(config, spaces, room // 2) if comm.rank == 0 else None)
    )
    pinned = sum(map(len, prior))
    own, stored, all_paid = (
        _own(config, setup, spaces, room - pinned) if setup.info.segment else (joined([], spaces), 0, 0)
    )
    paid = max(all_paid - (sum(resumption.agent_steps) if resumption else 0), 0)
    if resumption:
        each, rest = divmod(paid, comm.size)
        # Ranks in step must have the same count.
        rest *= config.exchange.exchange != "allreduce"
        steps = [count + each + (rank < rest) for rank, count in enumerate(resumption.agent_steps)]
        resumption = replace(resumption, agent_steps=steps)
        lines.append(
            f"replay: refilled from {stored:,} stored transitions"
            + f"; {paid:,} steps are newer than the checkpoints" * bool(paid)
        )
    jobs = comm.size if config.exchange.exchange == "none" else 1
    return Earlier(prior, own, all_paid // jobs, paid // jobs), resumption, lines


def load_prior(config: TrainConfig, spaces: Spaces, room: int) -> tuple[list[Array], list[str]]:
    """Up to `room` transitions of --replay-from, by source, and a line on each. Local. Raises UsageError."""
    found, lines, sources = [], [], config.run.replay_from
    if len(sources) > room:
        raise ConfigError.because("replay_mb", "it has no room for --replay-from; raise it")
    for source in map(Path, sources):
        if config.run.resume and not source.exists():
            log.warning("--replay-from: %s is gone, so the run continues without it", source)
            continue
        rows, count = load(source, spaces, room // len(sources))
        found.append(rows)
        lines.append(f"replay: {len(rows):,} of the {count:,} transitions of {source}")
    return found, lines


def _own(config: TrainConfig, setup: Setup, spaces: Spaces, room: int) -> tuple[Array, int, int]:
    """This rank's rows, from the oldest on; the number in all files; and the steps that they cost. Collective."""
    comm, exchange, folder = setup.comm, config.exchange.exchange, setup.info.folder
    paths = comm.bcast(on_all_ranks(comm, lambda: transition_files(folder) if comm.rank == 0 else None))
    mine = [(segment, path) for (segment, rank), path in paths.items() if rank % comm.size == comm.rank]
    files = on_all_ranks(comm, lambda: [(segment, file) for segment, path in mine if (file := examine(path))])
    counts = np.zeros(setup.info.segment, np.int64)
    for segment, file in files:
        counts[segment] += file.count
    of_job, skipped = comm.allreduce(counts), comm.allreduce(sum(file.skipped for _, file in files))
    counts, stored = counts if exchange == "none" else of_job, int(of_job.sum())
    # Of each segment, what the later ones leave room for.
    shares = np.clip((room - (counts.sum() - counts.cumsum())) / np.maximum(counts, 1), 0, 1)
    if comm.rank == 0 and any(file.about.get("environment") != environment_of(config.as_dict()) for _, file in files):
        remedy = "if its dynamics or rewards have changed, start a new run with --init-from instead"
        log.warning("the replay keeps transitions from other settings of the environment; %s", remedy)

    def read() -> Array:
        try:
            return joined(
                (rows for segment, file in files for rows in newest([file], shares[segment], spaces, bounds=False)),
                spaces,
            )
        except ValueError as error:
            raise ConfigError.because("resume", f"the transitions of {folder} do not fit: {error}") from error

    rows = on_all_ranks(comm, read)
    if exchange != "none":
        rows = joined(comm.allgather(rows), spaces)
    if exchange == "allreduce":
        rows = rows[(rows["trajectory"] + rows["step"] // STRETCH) % comm.size == comm.rank]
    return rows[np.lexsort((rows["step"], rows["trajectory"] >> AGENT_BITS))], stored, stored + skipped


def disk_lines(config: TrainConfig, spaces: Spaces, folder: Path, done: int) -> list[str]:
    """What the transitions of the rest of the budget will take, with a warning if the disk has less. Local."""
    each, free = spaces.row.itemsize + CHECKSUM.itemsize, shutil.disk_usage(folder).free
    needed = each * max(config.run.total_steps - done, 0)
    warning = f"warning: only {in_units(free)} are free there; free disk space, or lower --total-steps"
    return [
        f"transitions: {in_units(needed)} of disk space needed, at {each:,} bytes a step",
        *[warning] * (needed > free),
    ]
