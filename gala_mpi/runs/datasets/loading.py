"""Reads transitions for a replay: all of them, or as many as it has room for. It runs no code that they name."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.errors import ConfigError, reaching
from gala_mpi.files import first_line
from gala_mpi.runs.datasets.minari_reader import Dataset, data_folder
from gala_mpi.runs.datasets.origin import Origin
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.datasets.windows import episode_with_windows, file_with_windows, has_whole_window
from gala_mpi.runs.private_values import read_key
from gala_mpi.runs.reader import UNREADABLE
from gala_mpi.runs.transitions import FOLDER, StoredFile, examine, transition_files
from gala_mpi.settings import EnvironmentConfig

log = logging.getLogger(__name__)


def joined(parts: Iterable[Array], spaces: Spaces) -> Array:
    """Concatenate rows of these spaces."""
    return np.concatenate([np.zeros(0, spaces.row), *parts])


def has_spaces(file: StoredFile) -> bool:
    """Return whether the file's spaces can be read, and warn if not."""
    try:
        Spaces.read(file.about)
    except ValueError as error:
        log.warning("%s is left out: %s; restore or delete it", file.path, first_line(error))
        return False
    return True


def newest(files: Sequence[StoredFile], share: float, spaces: Spaces, *, bounds: bool = True) -> Iterator[Array]:
    """Yield the newest rows of some files. Raises ValueError if they do not fit the spaces.

    Args:
        files: The files of transitions.
        share: The share of each file's rows to take, from its end.
        spaces: The spaces to convert to. Rows without their history, or with another, get their windows anew.
        bounds: Whether the bounds of the spaces must agree too.
    """
    plain = spaces.plain
    for file in files:
        theirs = Spaces.read(file.about)
        columns = plain.columns_in(theirs.plain, bounds=bounds)
        first = file.before(share)
        if spaces.history is None:
            yield from (spaces.adopt(rows, columns) for rows in file.chunks(first))
        elif theirs.history and theirs.history.layout == spaces.history.layout and (np.diff(columns) == 1).all():
            yield from (spaces.adopt(rows, np.arange(theirs.history.layout.size)) for rows in file.chunks(first))
        else:
            rows = joined((plain.adopt(rows, columns) for rows in file.chunks(first)), plain)
            yield file_with_windows(rows, spaces, damaged=len(rows) < file.count - first)


def _episodes(dataset: Dataset, spaces: Spaces, most: int) -> Array:
    columns = spaces.plain.columns_in(dataset.spaces)
    with closing(dataset.episodes(most)) as episodes:
        parts = (episode_with_windows(spaces.plain.adopt(rows, columns), spaces)[chosen] for rows, chosen in episodes)
        transitions = joined(parts, spaces)
    if spaces.history is None:
        return transitions
    is_continued = np.isin(transitions["trajectory"], list(dataset.continued_episodes()))
    known: Array = transitions[~is_continued | has_whole_window(transitions["step"], spaces.history)]
    return known


def load(source: Path, spaces: Spaces, most: int, environment: EnvironmentConfig | None = None) -> tuple[Array, int]:
    """Load transitions for --replay-from. Returns them and the number that the source has. Raises UsageError.

    Args:
        source: The folder of a run, of an evaluation, or of a Minari dataset.
        spaces: The spaces to convert to. Values outside them get a warning.
        most: The greatest number of transitions to load.
        environment: The settings to compare the source's with; a difference gets a warning.
    """
    try:
        if folder := data_folder(source):
            dataset = Dataset(folder, spaces.plain)
            count = dataset.count
            rows = _episodes(dataset, spaces, most)
            origins = dataset.origins
        else:
            files = [file for file in map(examine, _files(source)) if file and has_spaces(file)]
            count = sum(file.count for file in files)
            rows = joined(newest(files, most / max(count, most), spaces), spaces)
            origins = [Origin.read(file.about.get("environment")) for file in files if file.count]
    except ImportError as error:
        needed, extras = ("PyArrow", "minari,parquet") if "pyarrow" in str(error) else ("Minari", "minari")
        raise ConfigError.because(
            "replay_from", f"{source} needs {needed}: pip install 'gala-mpi[{extras}]' ({first_line(error)})"
        ) from error
    except (*UNREADABLE, AssertionError) as error:
        reason = str(error) if type(error) is ValueError else f"it cannot be read ({first_line(error)}); restore it"
        raise ConfigError.because("replay_from", f"{source}: {reason}") from error
    if not len(rows):
        raise _empty(source)
    for phrase in spaces.outside(rows):
        clipped = ", and is clipped to them" if phrase.startswith("action") else ""
        log.warning(
            "--replay-from: in %s, %s%s; check that the data has the environment's units", source, phrase, clipped
        )
    if environment is not None:
        _warn_of_origins(source, origins, Origin.of(environment))
    return rows[-most:], count


def _warn_of_origins(source: Path, origins: Iterable[Origin | None], own: Origin) -> None:
    key = read_key(run_of(source))
    differences = (difference for origin in origins if origin for difference in own.differences(origin, key))
    if named := "; ".join(dict.fromkeys(differences)):
        finding = f"{source} has transitions from other settings of the environment ({named})"
        log.warning("--replay-from: %s; if its dynamics or rewards differ, leave it out", finding)


def check_source(source: Path) -> None:
    """Raise ConfigError if the folder has no file for `load` to read."""
    with reaching("replay_from", source):
        files = data_folder(source) or _files(source)
    if not files:
        raise _empty(source)


def run_of(source: Path) -> Path:
    """Return the folder of the run that `source` names, which may be its folder of transitions."""
    return source.parent if source.name == FOLDER and not transition_files(source) else source


def _files(source: Path) -> list[Path]:
    return list(transition_files(run_of(source)).values())


def _empty(source: Path) -> ConfigError:
    remedy = "give the folder of a Minari dataset, of a SAC run, or of one made with --record-transitions"
    return ConfigError.because("replay_from", f"{source} has no transitions; {remedy}")
