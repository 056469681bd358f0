"""Minari datasets, read and written by the package of that name (the extra `minari`). Local."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from gymnasium import spaces

from gala_mpi.datasets.spaces import Spaces
from gala_mpi.envs.spaces import Actions, Array, Observations, Space
from gala_mpi.storage.transitions import examine, transition_files

DATA, METADATA, AUTHOR = "data", "metadata.json", "gala-mpi"


def data_folder(path: Path) -> Path | None:
    """The folder with the files of the dataset at `path`, if that is one."""
    return next((folder for folder in (path / DATA, path) if (folder / METADATA).is_file()), None)


class Dataset:
    """The dataset in a `data_folder`. Raises ValueError, ImportError, and what Minari makes of a damaged file."""

    def __init__(self, folder: Path) -> None:
        from minari.dataset.minari_storage import MinariStorage

        # Without them Minari would make the environment that the file names.
        if not {"observation_space", "action_space"} <= MinariStorage.read_raw_metadata(folder).keys():
            raise ValueError("it stores no spaces; save it again with a current version of Minari")
        self._storage = storage = MinariStorage.read(folder)
        self.spaces = Spaces(Observations.of(storage.observation_space), Actions.of(storage.action_space))
        self.count = int(storage.total_steps)

    def episodes(self, share: float) -> Iterator[Array]:
        """The transitions of this `share` of the episodes, which are evenly spaced."""
        total = self._storage.total_episodes
        for episode in self._storage.get_episodes(np.unique(np.arange(0, total, 1 / share).astype(int)).tolist()):
            if count := len(episode["rewards"]):
                seen, rows = (
                    _flat(self.spaces.observations.space, episode["observations"]),
                    np.zeros(count, self.spaces.row),
                )
                if len(seen) != count + 1:
                    raise ValueError(
                        f"episode {episode['id']} has {len(seen)} observations for {count} steps; repair it"
                    )
                rows["trajectory"], rows["step"] = episode["id"], np.arange(count)
                rows["observation"], rows["next_observation"] = seen[:-1], seen[1:]
                rows["action"], rows["reward"] = (
                    np.reshape(episode["actions"], (count, -1)),
                    np.ravel(episode["rewards"]),
                )
                rows["terminated"], rows["truncated"] = (
                    np.ravel(episode["terminations"]),
                    np.ravel(episode["truncations"]),
                )
                yield rows


def _flat(space: Space, values: Any) -> Array:
    """Rows (T, n) of a sequence of observations, in which each part is one array."""
    if isinstance(space, spaces.Dict):
        return np.hstack([_flat(part, values[key]) for key, part in space.items()])
    if isinstance(space, spaces.Tuple):
        return np.hstack([_flat(*pair) for pair in zip(space, values, strict=True)])
    return np.reshape(
        values if isinstance(space, spaces.Box) else [spaces.flatten(space, one) for one in values], (len(values), -1)
    )


def _nested(space: Space, rows: Array) -> Any:
    """The inverse of `_flat`."""
    if not isinstance(space, spaces.Dict | spaces.Tuple):
        return np.array([spaces.unflatten(space, row) for row in rows], space.dtype)
    inner: Sequence[Space] = list(space.values() if isinstance(space, spaces.Dict) else space)
    parts = map(_nested, inner, np.split(rows, np.cumsum([spaces.flatdim(part) for part in inner]), axis=1))
    return dict(zip(map(str, space), parts, strict=True)) if isinstance(space, spaces.Dict) else tuple(parts)


def _episodes(chunks: Iterable[Array]) -> list[Array]:
    """The episodes in a file's rows. One that breaks off counts as truncated."""
    if not (sound := list(filter(len, chunks))):
        return []
    rows = np.concatenate(sound)
    rows = rows[np.lexsort((rows["step"], rows["trajectory"]))]
    breaks = np.append((np.diff(rows["trajectory"]) != 0) | (np.diff(rows["step"]) != 1), True)
    rows["truncated"] |= breaks & ~rows["terminated"]
    return np.split(rows, np.flatnonzero(rows["terminated"] | rows["truncated"])[:-1] + 1)


def write_dataset(run: Path, folder: Path) -> tuple[int, int]:
    """Write the transitions of a `run` as the dataset `folder`; returns its episodes and steps.

    It replaces only a dataset that it has written itself. Raises ValueError, UsageError, OSError and ImportError.
    """
    import minari
    from minari.dataset.minari_storage import MinariStorage

    if not (files := [one for one in map(examine, transition_files(run).values()) if one and one.count]):
        raise ValueError(f"{run} has no transitions; train or evaluate with --record-transitions")
    if (folder / DATA).exists() and MinariStorage.read_raw_metadata(folder / DATA).get("author") != [AUTHOR]:
        raise ValueError(f"{folder} holds another dataset; choose another --out")
    own = Spaces.read(files[-1].about)
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        data = Path(scratch, DATA).absolute()
        storage = MinariStorage.new(data, own.observations.space, own.actions.space, jpeg_encoding=False)
        name = folder.resolve().name
        name += "" if name.rpartition("-v")[2].isdigit() else "-v0"
        storage.update_metadata({"dataset_id": name, "minari_version": minari.__version__, "author": {AUTHOR}})
        for file in files:
            columns = own.columns_in(Spaces.read(file.about), bounds=False)
            storage.update_episodes(
                _buffer(own, rows) for rows in _episodes(own.adopt(one, columns) for one in file.chunks())
            )
        counts = storage.total_episodes, storage.total_steps
        shutil.rmtree(folder / DATA, ignore_errors=True)
        data.rename(folder / DATA)
    return counts


def _buffer(own: Spaces, rows: Array) -> Any:
    from minari.data_collector import EpisodeBuffer

    return EpisodeBuffer(
        observations=_nested(own.observations.space, np.vstack([rows["observation"], rows["next_observation"][-1:]])),
        actions=list(rows["action"].reshape(len(rows), *(own.actions.space.shape or ()))),
        rewards=rows["reward"].tolist(),
        terminations=rows["terminated"].tolist(),
        truncations=rows["truncated"].tolist(),
    )
