"""Converts between flat rows and the nested arrays and keys of a Minari dataset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from gymnasium import spaces

from gala_mpi.envs.spaces import Array, Space

# Minari uses keys as names in HDF5, where these have a meaning of their own.
ESCAPED_CHARACTERS = str.maketrans({"/": "%2F", "\0": "%00"})
ESCAPED_KEYS = {".": "%2E", "": "%"}


def stored_key(key: object) -> str:
    """Return the name under which Minari can store this key of a Dict."""
    return ESCAPED_KEYS.get(str(key), str(key).translate(ESCAPED_CHARACTERS))


def escaped_keys(space: Space) -> Iterator[str]:
    """Yield the keys within `space` that HDF5 cannot take as they are."""
    if isinstance(space, spaces.Dict):
        yield from (key for key in space if stored_key(key) != str(key))
    for part in _parts(space):
        yield from escaped_keys(part)


def with_stored_keys(space: Space) -> Space:
    """Return the space with the keys that a dataset has. Raises ValueError if two keys would become one."""
    if isinstance(space, spaces.Tuple):
        return spaces.Tuple(map(with_stored_keys, space))
    if not isinstance(space, spaces.Dict):
        return space
    keys: dict[str, str] = {}
    for key in space:
        if (first := keys.setdefault(stored_key(key), key)) != key:
            raise ValueError(f"Minari cannot tell the observation's keys {first!r} and {key!r} apart; rename one")
    return spaces.Dict([(name, with_stored_keys(space[key])) for name, key in keys.items()])


def with_keys_of(own: Space | None, stored: Space) -> Space:
    """Return a dataset's space with the keys of `own`, wherever its keys stand for those. The order stays."""
    if isinstance(own, spaces.Tuple) and isinstance(stored, spaces.Tuple) and len(own) == len(stored):
        return spaces.Tuple(map(with_keys_of, own, stored))
    if not (isinstance(own, spaces.Dict) and isinstance(stored, spaces.Dict)):
        return stored
    keys = {stored_key(key): key for key in own if key not in stored.spaces}
    renamed = [(keys.get(name, name), part) for name, part in stored.items()]
    return spaces.Dict([(key, with_keys_of(own.spaces.get(key), part)) for key, part in renamed])


def flat(space: Space, values: Any, name: str) -> Array:
    """Return rows (T, n) of a sequence in which each part is one array. Raises ValueError if it does not fit."""
    if isinstance(space, spaces.Dict):
        return np.hstack([flat(part, values[key], f"{name}[{key!r}]") for key, part in space.items()])
    if isinstance(space, spaces.Tuple):
        pairs = enumerate(zip(space, values, strict=True))
        return np.hstack([flat(*pair, f"{name}[{index}]") for index, pair in pairs])
    values = np.asarray(values)
    shape = space.shape or ()
    # Loggers often store a vector flat, or without its axes of length 1.
    if _long_axes(values.shape[1:]) not in (_long_axes(shape), [np.prod(shape)]):
        raise ValueError(f"{name} has the shape {values.shape[1:]}, but its space says {shape}")
    if isinstance(space, spaces.Box):
        return np.reshape(values, (len(values), -1))
    values = values.reshape(len(values), *shape)
    with np.errstate(invalid="ignore"):
        choices = values.astype(space.dtype)
    for value, choice in zip(values, choices, strict=True):
        if (value != choice).any() or not space.contains(choice):
            raise ValueError(f"{name} has the value {value.tolist()}, which is outside its space {space}")
    return np.array([spaces.flatten(space, choice) for choice in choices])


def nested(space: Space, rows: Array) -> Any:
    """Return the inverse of `flat`."""
    if isinstance(space, spaces.Box):
        return _as_type(rows, space.dtype).reshape(len(rows), *space.shape)
    if not (inner := _parts(space)):
        return np.array([spaces.unflatten(space, row) for row in rows], space.dtype)
    parts = map(nested, inner, np.split(rows, np.cumsum([spaces.flatdim(part) for part in inner]), axis=1))
    return dict(zip(space, parts, strict=True)) if isinstance(space, spaces.Dict) else tuple(parts)


def _as_type(values: Array, dtype: np.dtype[Any]) -> Array:
    """Cast without overflow: float32 rounds the greatest integers of a type to one beyond it."""
    if values.dtype.kind != "f" or dtype.kind not in "iu":
        return values.astype(dtype)
    greatest = np.iinfo(dtype).max
    beyond = values >= float(greatest)
    integers = np.where(beyond, 0, values).astype(dtype)
    integers[beyond] = greatest
    return integers


def _parts(space: Space) -> list[Space]:
    if isinstance(space, spaces.Dict):
        return list(space.values())
    return list(space) if isinstance(space, spaces.Tuple) else []


def _long_axes(shape: tuple[int, ...]) -> list[int]:
    return [length for length in shape if length != 1]
