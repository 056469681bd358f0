"""Reads Minari datasets with the package of that name, which the extra `minari` installs."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.runs.datasets.minari_layout import escaped_keys, flat, with_keys_of
from gala_mpi.runs.datasets.origin import Origin
from gala_mpi.runs.datasets.spaces import Spaces, fill_column, read_changes

DATA = "data"
METADATA = "metadata.json"
# Keys of the metadata, for what the files of a converted run say about themselves.
ENVIRONMENTS = "gala_mpi_environments"
FLATTENED = "gala_mpi_flattened"
MAX_ACTION_CHANGE = "gala_mpi_max_action_change"
# A key of an episode's metadata: it may have begun before its first step, as when a run was resumed within it.
CONTINUED = "gala_mpi_continued"
# A dataset is thinned in stretches of at most this many steps of one episode.
STRETCH = 256


def data_folder(path: Path) -> Path | None:
    """Return the folder with the files of the dataset at `path`, or None if that is no dataset."""
    return next((folder for folder in (path / DATA, path) if (folder / METADATA).is_file()), None)


@contextlib.contextmanager
def without_file_locks() -> Iterator[None]:
    """Have Minari open HDF5 files without locks, which some cluster file systems refuse.

    Minari has no argument for that, and HDF5 reads HDF5_USE_FILE_LOCKING only when it is loaded.
    """
    original = h5py.File
    h5py.File = partial(original, locking=False)
    try:
        yield
    finally:
        h5py.File = original


class Dataset:
    """The dataset in a `data_folder`. Its `spaces` spell their keys as `own` does.

    Raises ValueError, ImportError, and what Minari makes of a damaged file.
    """

    def __init__(self, folder: Path, own: Spaces) -> None:
        from minari.dataset.minari_storage import MinariStorage

        metadata = MinariStorage.read_raw_metadata(folder)
        # Without them Minari would make the environment that the file names.
        if not {"observation_space", "action_space"} <= metadata.keys():
            raise ValueError("it stores no spaces; save it again with a current version of Minari")
        self._storage = storage = MinariStorage.read(folder)
        if storage.FORMAT == "hdf5":
            for key in escaped_keys(storage.observation_space):
                raise ValueError(f"Minari cannot read the key {key!r} from HDF5; convert the run again, or rename it")
        observations = Observations.of(with_keys_of(own.observations.space, storage.observation_space))
        flattened = tuple(metadata.get(FLATTENED, ()))
        changes = read_changes(metadata.get(MAX_ACTION_CHANGE, []))
        self.spaces = Spaces(observations, Actions.of(storage.action_space), flattened, max_action_change=changes)
        self.count = int(storage.total_steps)
        self.origins = [Origin.read(environment) for environment in metadata.get(ENVIRONMENTS, ())]
        if not self.origins:
            self.origins = [Origin.of_spec(metadata.get("env_spec"))]

    def episodes(self, most: int) -> Generator[tuple[Array, Array | slice], None, None]:
        """Yield whole episodes with the steps to take of each: all, or a sample of `most` that is always the same."""
        with without_file_locks():
            chosen = _sample(self._lengths(), most) if self.count > most else None
            indices = range(self._storage.total_episodes) if chosen is None else sorted(chosen)
            for index, episode in zip(indices, self._storage.get_episodes(indices), strict=True):
                if not len(episode["rewards"]):
                    continue
                try:
                    rows = self._rows(episode)
                except ValueError as error:
                    raise ValueError(f"in episode {index}, {error}; repair or remove that episode") from error
                yield rows, slice(None) if chosen is None else np.sort(np.concatenate(chosen[index]))

    def continued_episodes(self) -> set[int]:
        """Return the ids of the episodes that are marked as CONTINUED."""
        indices = range(self._storage.total_episodes)
        with without_file_locks():
            marks = [about.get(CONTINUED) for about in self._storage.get_episode_metadata(indices)]
        return {index for index, mark in zip(indices, marks, strict=True) if mark}

    def _lengths(self) -> list[int]:
        indices = range(self._storage.total_episodes)
        lengths = [int(about.get("total_steps", 0)) for about in self._storage.get_episode_metadata(indices)]
        if sum(lengths) == self.count:
            return lengths
        # Of an episode that was written in pieces, Minari notes only the last piece's length.
        return [len(episode["rewards"]) for episode in self._storage.get_episodes(indices)]

    def _rows(self, episode: dict[str, Any]) -> Array:
        count = len(episode["rewards"])
        observations = flat(self._storage.observation_space, episode["observations"], "observation")
        if len(observations) != count + 1:
            raise ValueError(f"there are {len(observations)} observations for {count} steps")
        actions = np.asarray(episode["actions"])
        space = self.spaces.actions.space
        columns = {
            "observation": observations[:-1],
            "next_observation": observations[1:],
            "action": flat(space, actions, "action") if isinstance(space, Box) else actions.reshape(len(actions), -1),
            "reward": np.ravel(episode["rewards"]),
            "terminated": np.ravel(episode["terminations"]).astype(bool),
            "truncated": np.ravel(episode["truncations"]).astype(bool),
        }
        rows = np.zeros(count, self.spaces.row)
        rows["trajectory"] = episode["id"]
        rows["step"] = np.arange(count)
        for name, values in columns.items():
            if len(values) != count:
                raise ValueError(f"there are {len(values)} values of {name} for {count} steps")
            fill_column(rows, name, values)
        return rows


def _sample(lengths: list[int], most: int) -> dict[int, list[Array]]:
    """Choose `most` steps of episodes of these `lengths`. Returns the steps of each chosen stretch, by episode.

    Even spacing could fall on the same part of each episode. The seed is fixed, so that a resume gets the same rows.
    """
    stretches = [(episode, first) for episode, length in enumerate(lengths) for first in range(0, length, STRETCH)]
    chosen: dict[int, list[Array]] = {}
    for place in np.random.default_rng(0).permutation(len(stretches)):
        if not most:
            break
        episode, first = stretches[place]
        steps = np.arange(first, min(first + STRETCH, first + most, lengths[episode]))
        chosen.setdefault(episode, []).append(steps)
        most -= len(steps)
    return chosen
