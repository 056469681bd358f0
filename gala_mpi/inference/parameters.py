"""The parameters that a run has learned: one rank's, the best ones, or the mean of all ranks'. Local.

They are read from checkpoints, which ranks may write and remove meanwhile. One that is gone, or damaged, is no error as
long as its rank has another.

Under gossip the ranks' policies stay near to each other, and their mean is the centre of them all (Assran et al. 2019).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from gala_mpi.config import TrainConfig
from gala_mpi.errors import ConfigError
from gala_mpi.gossip.moments import NONE, Moments, merge
from gala_mpi.storage.checkpoint import (
    BEST,
    MOMENTS,
    PARAMETERS,
    Checkpoint,
    CheckpointError,
    CheckpointFolder,
    Facts,
    NewerCheckpointError,
    Tensors,
    ranks_with_checkpoints,
    read,
    read_facts,
)
from gala_mpi.storage.comparable import evaluates, task_of
from gala_mpi.storage.outcome import is_final
from gala_mpi.storage.run_folder import run_id_of
from gala_mpi.units import spans

AUTO, MEAN, BEST_ONE, MEMBERS = "auto", "mean", "best", "members"
ALLOWED = f"{MEAN}, {BEST_ONE}, {MEMBERS}, or the number of a rank"
# Above any policy: what is larger is no checkpoint.
LARGEST_BYTES = 2**36
# Checkpoints that lie so near to each other are of the same time.
TOGETHER_S = 30.0
# Of a rank that writes just now all that was listed may be gone.
LOOKS = 3
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Learned:
    """A policy's parameters by name, what it is called, and the latest update that is in it.

    `moments`: the statistics by which it sees and learns, if there are any.
    """

    name: str
    update: int
    tensors: Tensors
    moments: Moments


def find(run: Path, names: Sequence[str], config: TrainConfig) -> list[Learned]:
    """The policies of these names: `mean`, `best`, `members` (each rank's), or a rank's number.

    `auto` is the mean, or the best of ranks that do not share what they learn. Raises ConfigError if there is none.
    """
    # A rank has its folder before its first checkpoint is whole.
    if not any(path for rank in ranks_with_checkpoints(run) for path in _looks(run, rank)):
        raise ConfigError.because("RUN", f"{run} has no checkpoint yet; wait for the first one")
    alone = config.exchange.exchange == "none"
    found: list[Learned] = []
    for name in names:
        chosen = (BEST_ONE if alone else MEAN) if name == AUTO else name
        if chosen == MEAN:
            found.append(_mean(run))
        elif chosen == BEST_ONE:
            found.append(_best(run))
        elif chosen == MEMBERS:
            members = _newest_of(run, [one.rank for one in _members(run)])
            found += [_learned(f"rank {one.facts.rank}", one) for one in members]
        else:
            found.append(_of_rank(run, chosen))
    return found


def newest_checkpoint(run: Path) -> Checkpoint:
    """The newest checkpoint of the first rank that has one. Raises ConfigError if there is none."""
    return next(_newest_of(run, [one.rank for one in _members(run)]))


def _of_rank(run: Path, name: str) -> Learned:
    ranks = ranks_with_checkpoints(run)
    if not name.isdecimal() or int(name) not in ranks:
        raise ConfigError("policy", name, f"{ALLOWED} from 0 to {ranks[-1]}")
    checkpoint = _newest(run, int(name))
    if checkpoint is None:
        raise ConfigError.because("policy", f"rank {name} has no checkpoint that can be used; choose another rank")
    return _learned(f"rank {name}", checkpoint)


def _mean(run: Path) -> Learned:
    """The mean of the ranks' newest parameters, in float64 until the end, and their statistics together.

    Ranks whose newest checkpoint is older than others' are left out: policies of different times have no centre.
    A rank that has merely finished sooner stays in: with slow steps, the last rollouts end minutes apart.
    """
    members = _members(run)
    newest_s, segment = max(one.time_s for one in members), max(one.segment for one in members)
    behind = [one for one in members if one.time_s < newest_s - TOGETHER_S]
    if old := [one.rank for one in behind if one.segment < segment or not is_final(run, one)]:
        log.warning("%s left out of the mean: other checkpoints are newer by more than %g s", spans(old), TOGETHER_S)
    sums: dict[str, npt.NDArray[np.float64]] = {}
    updates, moments, ranks = [], [], []
    # One at a time: there may be many.
    for checkpoint in _newest_of(run, [one.rank for one in members if one.rank not in old]):
        one = _learned("", checkpoint)
        for name, value in one.tensors.items():
            sums[name] = sums.get(name, 0.0) + value.astype(np.float64)
        updates.append(one.update)
        moments.append(one.moments)
        ranks.append(checkpoint.facts.rank)
    count = len(ranks)
    name = f"mean of {count} ranks" if count > 1 else f"rank {ranks[0]}"
    mean = {name: (total / count).astype(np.float32) for name, total in sums.items()}
    return Learned(name, max(updates), mean, merge(np.array(moments), np.full(count, 1 / count)))


def _best(run: Path) -> Learned:
    """The policy of the best mean return while it was trained, over all ranks."""
    # A run may have resumed in another environment, in which some rank is not the best yet.
    scoring = task_of(config := max(_members(run), key=lambda one: one.segment).config)
    found: list[tuple[float, Path]] = []
    for rank in ranks_with_checkpoints(run):
        path = CheckpointFolder(run, rank).path / BEST
        if path.exists():
            try:
                if task_of((facts := read_facts(path)).config) == scoring:
                    found.append((facts.best_return, path))
            except NewerCheckpointError:
                _usable(run, path)
            except CheckpointError as error:
                log.warning("%s", error)
    for _, path in sorted(found, reverse=True):
        if (checkpoint := _usable(run, path)) is not None:
            return _learned(f"best (rank {checkpoint.facts.rank})", checkpoint)
    needed = "an evaluation" if evaluates(config) else "enough episodes"
    reason = f"no rank has finished {needed} to have a best checkpoint; use {MEAN} or the number of a rank"
    raise ConfigError.because("policy", reason)


def _learned(name: str, checkpoint: Checkpoint) -> Learned:
    tensors = {
        key.removeprefix(PARAMETERS): value for key, value in checkpoint.tensors.items() if key.startswith(PARAMETERS)
    }
    return Learned(name, checkpoint.facts.update, tensors, checkpoint.tensors.get(MOMENTS, NONE))


def _members(run: Path) -> list[Facts]:
    """Of the newest checkpoint of each rank that the last start had. Raises ConfigError if there is none."""
    facts = [one for rank in ranks_with_checkpoints(run) if (one := _newest_facts(run, rank)) is not None]
    if not facts:
        raise ConfigError.because("RUN", f"{run} has no checkpoint that can be used; restore its checkpoints folder")
    # A run that went on with fewer ranks has left the others' behind.
    size = max(facts, key=lambda one: one.segment).size
    return [one for one in facts if one.rank < size]


def _newest_of(run: Path, ranks: Sequence[int]) -> Iterator[Checkpoint]:
    """The newest checkpoint of each of these ranks. Raises ConfigError if there is none."""
    found = 0
    for rank in ranks:
        if (checkpoint := _newest(run, rank)) is None:
            log.warning("rank %d has no checkpoint that can be used: it is left out", rank)
            continue
        found += 1
        yield checkpoint
    if not found:
        raise ConfigError.because("RUN", f"{run} has no checkpoint that can be used; restore its checkpoints folder")


def _newest_facts(run: Path, rank: int) -> Facts | None:
    for path in _looks(run, rank):
        try:
            return read_facts(path)
        except NewerCheckpointError:
            # Raises, unless the digest shows that the file is merely damaged.
            _usable(run, path)
        except CheckpointError:
            continue
    return None


def _newest(run: Path, rank: int) -> Checkpoint | None:
    """The newest checkpoint of a rank that can be used."""
    return next((one for path in _looks(run, rank) if (one := _usable(run, path)) is not None), None)


def _looks(run: Path, rank: int) -> Iterator[Path]:
    """A rank's checkpoints, the newest first; again if some have come meanwhile."""
    seen: set[Path] = set()
    for _ in range(LOOKS):
        try:
            paths = [path for path in CheckpointFolder(run, rank).newest_first() if path not in seen]
        except (CheckpointError, OSError) as error:
            raise ConfigError("RUN", str(run), f"a run whose checkpoints can be read ({error})") from error
        yield from paths
        seen.update(paths)


def _usable(run: Path, path: Path) -> Checkpoint | None:
    """The checkpoint, or None, with a warning unless it is merely gone."""
    try:
        checkpoint = read(path, LARGEST_BYTES)
        if checkpoint.facts.run_id != run_id_of(run, "RUN"):
            raise CheckpointError(f"{path}: cannot be used: it belongs to another run")
        if not all(np.isfinite(value).all() for value in _learned("", checkpoint).tensors.values()):
            raise CheckpointError(f"{path}: cannot be used: its parameters are not finite")
    except NewerCheckpointError as error:
        raise ConfigError.because("RUN", str(error)) from error
    except CheckpointError as error:
        if path.exists():
            log.warning("%s", error)
        return None
    return checkpoint
