"""What a caller gives a policy, one observation or a batch, as the rows that it takes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.masks import KEY, Masked, find_mask
from gala_mpi.envs.spaces import Array, Observations, Space


def unbatched(space: Space, value: Any) -> list[Any] | None:
    """Split a batch into observations, or return None if it is none. Raises ValueError if its parts differ in length.

    A batch has a leading axis on every array, as from a vector environment, or is a list of observations.
    """
    if not isinstance(space, spaces.Dict | spaces.Tuple):
        return list(np.asarray(value)) if np.ndim(value) == len(space.shape or ()) + 1 else None
    named = isinstance(space, spaces.Dict)
    if isinstance(value, list) and all(isinstance(one, Mapping if named else tuple) for one in value):
        return value
    inner: dict[Any, Space] = dict(space.spaces) if isinstance(space, spaces.Dict) else dict(enumerate(space))
    given = dict(enumerate(value)) if not named and isinstance(value, list | tuple) else value
    if not isinstance(given, Mapping) or given.keys() != inner.keys():
        return None
    columns = [column for key, part in inner.items() if (column := unbatched(part, given[key])) is not None]
    if len(columns) < len(inner) or not columns:
        return None
    if len(sizes := {len(column) for column in columns}) > 1:
        raise ValueError(f"the parts of a batch must have one length, but have {sorted(sizes)}")
    return [dict(zip(inner, row, strict=True)) if named else row for row in zip(*columns, strict=True)]


def observation_rows(observations: Observations, batch: list[Any]) -> Array:
    """Encode observations as rows (N, ...). Raises ValueError if one does not fit its space, or is not finite."""
    if not batch:
        raise ValueError("got an empty batch; pass at least one observation")
    try:
        rows = np.stack([observations.encode(one) for one in batch])
    except ValueError as error:
        raise ValueError(f"got an observation {error}; apply the wrappers that were used in training") from None
    if rows.dtype.kind == "f" and not np.isfinite(rows).all():
        row, column = np.argwhere(~np.isfinite(rows).reshape(len(rows), -1))[0]
        raise ValueError(f"{observations.element(int(column))} is not finite (row {row})")
    return rows


def mask_rows(space: Masked, batch: list[Any], masks: Any) -> Array:
    """Encode the N `masks`, or else those within the observations, as rows (N, width). Raises ValueError."""
    if masks is None:
        masks = [find_mask(None, one, None) for one in batch]
        if masks[0] is None:
            raise ValueError(f"the policy was trained with action masks; pass action_masks=, such as info[{KEY!r}]")
    elif isinstance(masks, tuple) and [np.shape(part) for part in masks] == [(len(batch), n) for n in space.choices]:
        masks = np.concatenate(masks, 1)
    if len(masks) != len(batch):
        raise ValueError(f"got {len(masks)} action masks for {len(batch)} observations; pass one for each")
    try:
        return np.stack([space.checked(mask) for mask in masks])
    except ValueError as error:
        raise ValueError(f"got an observation {error}") from None
