"""Lets runs be compared by their --env-kwargs and conditions, while nothing that is written shows a value.

Each run keys its digests differently, and runs before schema 4 have stored the values. So the analysis gives all runs
digests under one key of its own, which it never stores.
"""

from __future__ import annotations

import contextlib
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

from gala_mpi.files import read_file
from gala_mpi.runs.private_values import Redactor, arguments_in, concealed, new_key, plain_arguments
from gala_mpi.runs.run_folder import config_file
from gala_mpi.runs.segments import Segment
from gala_mpi.settings.files import CONFIG_BYTES

KEY = new_key()


def without_values(folder: Path, segments: list[Segment]) -> tuple[list[Segment], Redactor]:
    """Return the segments of a run with digests under KEY, and what removes their values from a text."""
    configs = [_with_values(folder, segment) for segment in segments]
    hidden = [replace(one, config=concealed(config, KEY)) for one, config in zip(segments, configs, strict=True)]
    return hidden, Redactor(argument for config in configs for argument in plain_arguments(config))


def _with_values(folder: Path, segment: Segment) -> dict[str, Any]:
    """Take the values from the segment's configuration file. If that cannot be read, the run's digests stay."""
    config = segment.config
    if arguments_in(config) and not plain_arguments(config):
        with contextlib.suppress(OSError, ValueError, RecursionError):
            stored = tomllib.loads(read_file(config_file(folder, segment.number), CONFIG_BYTES).decode())
            return config | {"environment": config["environment"] | arguments_in(stored)}
    return config
