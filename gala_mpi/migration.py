"""Versions of the stored formats, and how files of earlier versions are read. Stored files are never rewritten.

Format 1 of configurations and checkpoints has two layouts. The earlier one has no section [policy], and other names
for the tensors of the heads. A file without a version has format 1. All functions are local.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, TypeVar

T = TypeVar("T")

CONFIG_FORMAT = 2
CHECKPOINT_FORMAT = 2
RUN_FORMAT = 1
LEASE_FORMAT = 1

CONFIG_HEADER = "# The effective configuration of this run; `--preset` reads it."
# Every run stores these. Together they identify a run's configuration whose header was removed.
ALWAYS_STORED = {
    "run": {"budget", "device", "profile"},
    "environment": {"max_frames", "simulator_timeout_s"},
    "record": {"flush_every_s", "sketch_dimension", "keep_checkpoints"},
}
# For each setting that a run of format 1 may lack, the value that gives that run's behaviour. A new setting needs an
# entry, unless its default is None: TOML cannot store None, so None must always mean the old behaviour.
FORMAT_1_VALUES: dict[str, dict[str, Any]] = {
    "environment": {
        "env_kwargs": [],
        "import": [],
        "wrapper": [],
        "simulator_groups": 1,
        "workers": 0,
        "ranks_per_simulator": 1,
        "normalise_frames": False,
    },
    "policy": {
        "network": "auto",
        "activation": "tanh",
        "initial_log_std": 0.0,
        "core": "none",
        "core_size": 128,
    },
    "learner": {
        "algorithm": "a2c",
        "gae_lambda": 1.0,
        "optimiser": "rmsprop",
        "adam_beta1": 0.9,
        "adam_beta2": 0.999,
        "adam_epsilon": 1e-5,
        "centre_gradients": False,
        "epochs": 4,
        "minibatches": 4,
        "clip_range": 0.2,
        "parameter_noise": 0.0,
        "normalise_observations": False,
        "normalise_rewards": False,
    },
    "record": {"sketch_gradients": False, "machine_every_s": 10.0, "tensorboard": False},
}
HEADS = {"actor": "heads.0", "critic": "heads.1", "head": "heads.0.0"}
OLD_TENSOR = re.compile(r"\A(parameters\.|optimiser\.mean_square\.)(actor|critic|head)(?=\.)")


class NewerFormatError(ValueError):
    """A file that a later version of gala-mpi wrote. It is intact, so readers must not skip or replace it."""


def check_format(found: object, supported: int) -> int:
    """A file's format version. Raises NewerFormatError if it is above `supported`, ValueError if it is no version."""
    if type(found) is not int or not 1 <= found < 2**63:
        raise ValueError("its format version is not a positive integer")
    if found > supported:
        raise NewerFormatError(
            f"it was written by a newer gala-mpi (format {found}; this version reads up to {supported}); "
            "upgrade gala-mpi"
        )
    return found


def upgrade_config(document: Mapping[str, Any], text: str) -> dict[str, Any]:
    """The parsed TOML `document` of `text` in the current layout, without its key `format`.

    A run's configuration of format 1 gets `FORMAT_1_VALUES`. A hand-written preset gets them only if it says
    `format = 1`. Malformed sections are left for the caller to refuse. Raises ValueError as `check_format` does.
    """
    sections = dict(document)
    stored = CONFIG_HEADER in text or all(
        isinstance(sections.get(name), dict) and keys <= sections[name].keys() for name, keys in ALWAYS_STORED.items()
    )
    version = check_format(sections.pop("format", 1 if stored else CONFIG_FORMAT), CONFIG_FORMAT)
    return upgrade_settings(sections, version)


def upgrade_settings(stored: Mapping[str, Any], version: int) -> dict[str, Any]:
    """The sections of a configuration or checkpoint of format `version`, in the current layout."""
    sections = {name: dict(values) if isinstance(values, dict) else values for name, values in stored.items()}
    learner, policy = sections.get("learner"), sections.get("policy", {})
    if isinstance(learner, dict) and isinstance(policy, dict) and "hidden" in learner and "hidden" not in policy:
        sections["policy"] = policy | {"hidden": learner.pop("hidden")}
    if version == 1:
        for name, values in FORMAT_1_VALUES.items():
            if isinstance(given := sections.get(name, {}), dict):
                sections[name] = values | given
    return sections


def upgrade_tensors(tensors: Mapping[str, T]) -> dict[str, T]:
    """A checkpoint's tensors by their current names. No current policy has a part with one of the old names."""
    return {OLD_TENSOR.sub(lambda old: old[1] + HEADS[old[2]], name): tensor for name, tensor in tensors.items()}
