"""The registry of kinds of simulator. Local."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterator, Mapping
from typing import Any

from gala_mpi.envs.kinds.kind import Kind
from gala_mpi.settings import EnvironmentConfig

# Subclasses of `Kind`. The first that claims the settings serves them, and the last claims all.
KINDS = [
    "gala_mpi.envs.kinds.solver:Solver",
    "gala_mpi.envs.kinds.solver:MpiSolver",
    "gala_mpi.plants.kind:TaskFileKind",
    "gala_mpi.envs.kinds.atari:Atari",
    "gala_mpi.envs.kinds.minatar:MinAtar",
    "gala_mpi.envs.kinds.mpi_group:MpiGroup",
    "gala_mpi.envs.kinds.gymnasium:Gymnasium",
]
NAMING_SETTINGS = ("env", "env_command", "wrapper")


@functools.cache
def _load(name: str) -> type[Kind]:
    found: type[Kind] = pkgutil.resolve_name(name)
    return found


def kind_of(config: EnvironmentConfig) -> Kind:
    """The kind of the environment that the settings name."""
    return next(kind(config) for kind in map(_load, KINDS) if kind.claims(config))


def kind_named_by(values: Mapping[str, Any]) -> Kind:
    """The kind that some values by setting name, while the others are still to be chosen. Raises ConfigError."""
    return kind_of(EnvironmentConfig(**{name: values[name] for name in NAMING_SETTINGS if name in values}))


def other_kinds(config: EnvironmentConfig) -> Iterator[type[Kind]]:
    """The kinds whose own `settings` mean nothing to this environment."""
    own = kind_of(config)
    return (kind for kind in map(_load, KINDS) if kind.settings and not isinstance(own, kind))
