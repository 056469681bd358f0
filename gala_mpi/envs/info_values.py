"""The user's metrics: the last number that each episode gives for some keys of the environment's info."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from gala_mpi.settings.environment import info_keys

# In an environment's metadata: keys of its info that are recorded without --log-info.
DECLARED = "gala_mpi.metrics"


def declared_keys(env: object) -> tuple[str, ...]:
    """Return the metrics that an environment, such as a solver, declares."""
    metadata = getattr(env, "metadata", None)
    return tuple(metadata.get(DECLARED, ())) if isinstance(metadata, Mapping) else ()


class InfoValues:
    """The user's metrics: the last values of `is_success` and of `keys` in the infos of each row's current episode.

    A dot in a key enters a dict.
    """

    def __init__(self, keys: Sequence[str] = ()) -> None:
        self._keys = info_keys(keys)
        self._rows: dict[int, dict[str, float]] = {}

    def note(self, row: int, info: object) -> None:
        """Take in the info of one environment."""
        for key in self._keys:
            holder, name = _holder(info, key)
            if name in holder:
                self._rows.setdefault(row, {})[key] = _number(holder[name])

    def note_vector(self, info: object, rows: npt.NDArray[np.bool_]) -> None:
        """Take in these `rows` of a vector's info: a column for each key, and under `_key` which rows have it."""
        if isinstance(info, list | tuple | np.ndarray):
            for row in np.flatnonzero(rows[: len(info)]).tolist():
                self.note(row, info[row])
            return
        for key in self._keys:
            holder, name = _holder(info, key)
            if name in holder and np.shape(column := holder[name])[:1] == rows.shape:
                for row in np.flatnonzero(rows & holder.get(f"_{name}", True)).tolist():
                    self._rows.setdefault(row, {})[key] = _number(column[row])

    def take(self, rows: range, *, keep: bool = False) -> dict[str, float]:
        """Return an episode's finite values, as means over its agents' `rows`. Unless asked to `keep` them,
        forget them.
        """
        if not self._rows:
            return {}
        by_key: dict[str, list[float]] = {}
        for row in rows:
            for key, value in (self._rows.get if keep else self._rows.pop)(row, {}).items():
                if math.isfinite(value):
                    by_key.setdefault(key, []).append(value)
        return {key: math.fsum(value / len(values) for value in values) for key, values in by_key.items()}


def _holder(info: object, key: str) -> tuple[Mapping[str, Any], str]:
    """Return the mapping within `info` that would hold `key`, and the name there."""
    if not isinstance(info, (dict, Mapping)):
        return {}, key
    if key in info or "." not in key:
        return info, key
    outer, _, inner = key.partition(".")
    return _holder(info.get(outer), inner)


def _number(value: object) -> float:
    """Convert a value to a float, which is NaN if it is not one real number."""
    try:
        array = np.asarray(value)
    except (TypeError, ValueError, RuntimeError):
        return math.nan
    return float(array.item()) if array.size == 1 and array.dtype.kind in "biuf" else math.nan
