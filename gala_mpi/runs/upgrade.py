"""Versions of the stored formats, and how files of earlier versions are read. Stored files are never rewritten.

Format 1 has two layouts. The earlier one has no section [policy], names the tensors of the heads differently, and keeps
the metrics of all segments in one folder. A file without a version has format 1. All functions are local.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any, TypeVar

from gala_mpi.formats import check_format
from gala_mpi.settings.keywords import PLACEHOLDER, value_of

T = TypeVar("T")

CONFIG_FORMAT = 5
CHECKPOINT_FORMAT = 5

CONFIG_HEADER = "# The effective configuration of this run; `--preset` reads it."
# Every run stores these. Together they identify a run's configuration whose header was removed.
ALWAYS_STORED = {
    "run": {"budget", "device", "profile"},
    "environment": {"max_frames", "simulator_timeout_s"},
    "record": {"flush_every_s", "sketch_dimension", "keep_checkpoints"},
}
# For each setting that an old run lacks, the value that gives that run's behaviour. Every new setting needs an entry.
# TOML cannot store None, so an entry may be None only if the setting's default is.
ADDED_IN_FORMAT_2: dict[str, dict[str, Any]] = {
    "run": {"eval_every": None, "eval_episodes": 10, "stop_at_return": None, "init_from": None},
    "environment": {
        "scale_actions": False,
        "total_simulators": None,
        "max_env_restarts": 0,
        "action_masks": False,
        "log_info": [],
        "env_command": None,
    },
    "policy": {"image_scale": None, "probability_floor": 0.0, "initial_value_gain": 1.0},
    "learner": {
        "variance_floor": "absolute",
        "batch_steps": None,
        "interleave": False,
        "from_spaces": [],
        "clip_range_scaling": "none",
    },
}
ADDED_IN_FORMAT_3: dict[str, dict[str, Any]] = {
    "run": {"replay_from": [], "eval_greedy": False},
    "environment": {"base_controller": None, "max_correction": 0.25},
    "record": {"record_transitions": False},
    "policy": {"initial_value_bias": 0.0, "critic_hidden": [128, 128]},
    "learner": {
        "centre_rewards": False,
        "critic_rate_factor": 1.0,
        "gamma_warmup": 0,
        "warmup_from_zero": False,
        "kl_penalty": 0.0,
        "relay_gradients": False,
        "action_penalty": 0.0,
        "replay_ratio": 1.0,
        "replay_ratio_max": None,
        "replay_batch": 128,
        "replay_mb": 256.0,
        "learning_starts": 128,
        "cautious_steps": 0,
        "return_steps": 3,
        "tau": 0.03,
        "target_entropy": -0.5,
    },
}
ADDED_IN_FORMAT_4: dict[str, dict[str, Any]] = {
    "run": {"eval_simulators": "auto"},
    "environment": {
        "history": 0,
        "action_history": None,
        "max_action_change": [],
        "initial_action": [],
        "disturb": False,
        "condition": [],
        "unseen_condition": [],
    },
}
ADDED_IN_FORMAT_5: dict[str, dict[str, Any]] = {"environment": {"float32_history": True}}
ADDED_SINCE = {1: ADDED_IN_FORMAT_2, 2: ADDED_IN_FORMAT_3, 3: ADDED_IN_FORMAT_4, 4: ADDED_IN_FORMAT_5}
ADDED_IN_FORMAT_1: dict[str, dict[str, Any]] = {
    "environment": {
        "env_kwargs": [],
        "import": [],
        "wrapper": [],
        "max_episode_steps": None,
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
        "clip_range_final": None,
        "target_divergence": None,
        "learning_rate_max": None,
        "entropy_weight_final": None,
        "parameter_noise": 0.0,
        "normalise_observations": False,
        "normalise_rewards": False,
    },
    "record": {"sketch_gradients": False, "machine_every_s": 10.0, "tensorboard": False},
}
# Defaults before format 5, by section and name. A run that has one gets today's, which loses less work.
LOSSY_DEFAULTS = {("record", "checkpoint_every_s"): 300.0, ("environment", "max_env_restarts"): 0}
HEADS = {"actor": "heads.0", "critic": "heads.1", "head": "heads.0.0"}
OLD_TENSOR = re.compile(r"\A(parameters\.|optimiser\.mean_square\.)(actor|critic|head)(?=\.)")


def is_complete(document: Mapping[str, Any], text: str) -> bool:
    """Whether the parsed TOML `document` of `text` fixes all settings: a run's own, or a preset of format 1."""
    has_stored_keys = all(
        isinstance(document.get(name), dict) and keys <= document[name].keys() for name, keys in ALWAYS_STORED.items()
    )
    return CONFIG_HEADER in text or has_stored_keys or document.get("format") == 1


def upgrade_config(document: Mapping[str, Any], *, complete: bool) -> dict[str, Any]:
    """A parsed TOML `document` in the current layout, without its key `format`.

    A `complete` one gets the values above for the settings that its format lacks. Malformed sections are left for the
    caller to refuse. Raises ValueError as `check_format` does.
    """
    sections = dict(document)
    version = check_format(sections.pop("format", 1), CONFIG_FORMAT)
    return {
        name: {key: value for key, value in values.items() if value is not None} if isinstance(values, dict) else values
        for name, values in upgrade_settings(sections, version if complete else CONFIG_FORMAT).items()
    }


def upgrade_settings(stored: Mapping[str, Any], version: int) -> dict[str, Any]:
    """The sections of a configuration or checkpoint of format `version`, in the current layout."""
    sections = {name: dict(values) if isinstance(values, dict) else values for name, values in stored.items()}
    learner, policy = sections.get("learner"), sections.get("policy", {})
    if isinstance(learner, dict) and isinstance(policy, dict) and "hidden" in learner and "hidden" not in policy:
        sections["policy"] = policy | {"hidden": learner.pop("hidden")}
    if version == 1:
        _keep_meaning(sections)
    for last_without, added in ((1, ADDED_IN_FORMAT_1), *ADDED_SINCE.items()):
        for name, values in added.items() if version <= last_without else ():
            if isinstance(given := sections.get(name, {}), dict):
                sections[name] = values | given
    if isinstance(learner := sections.get("learner"), dict) and learner.get("learning_rate_scaling") == "sqrt-all":
        learner["learning_rate_scaling"] = "sqrt"
    for (name, key), lossy in LOSSY_DEFAULTS.items() if version < 5 else ():
        if isinstance(section := sections.get(name), dict) and section.get(key) == lossy:
            section[key] = None
    return sections


def _keep_meaning(sections: dict[str, Any]) -> None:
    """Respell values of format 1 that mean something else today."""
    match sections:
        case {"environment": {"env_kwargs": list(given)}}:
            sections["environment"]["env_kwargs"] = [keep_text(one) if isinstance(one, str) else one for one in given]


def keep_text(keyword: str) -> str:
    """Format 1 had no placeholders, so what looks like one is escaped."""
    return PLACEHOLDER.sub(r"{\g<0>}", _quoted(keyword))


def _quoted(keyword: str) -> str:
    """In format 1 a value that is not JSON was text. Quote it if it would now be read as a Python literal."""
    name, _, value = keyword.partition("=")
    with contextlib.suppress(ValueError, RecursionError):
        json.loads(value)
        return keyword
    with contextlib.suppress(ValueError):
        if value_of(value) == value:
            return keyword
    return f"{name}={json.dumps(value)}"


def repeated_keywords(given: tuple[str, ...], stored: tuple[str, ...]) -> tuple[str, ...]:
    """`--env-kwargs` that a requeued job repeats: a value that the run has as text stays text."""
    return tuple(keep_text(one) if keep_text(one) in stored else one for one in given)


def upgrade_tensors(tensors: Mapping[str, T]) -> dict[str, T]:
    """A checkpoint's tensors by their current names. No current policy has a part with one of the old names."""
    return {OLD_TENSOR.sub(lambda old: old[1] + HEADS[old[2]], name): tensor for name, tensor in tensors.items()}
