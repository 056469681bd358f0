"""Which stored settings must be equal for two returns to be comparable."""

from __future__ import annotations

import json
from typing import Any

# Of the environment's settings those that returns depend on.
TASK = ("env", "env_kwargs", "wrapper", "max_episode_steps", "env_command")
# Returns in training depend on these too, but no release has stored them.
VARIATIONS = ("disturb", "condition")
ATARI_RULES = ("frame_skip", "noop_max", "sticky_actions", "max_frames")
ATARI_TASK = (*TASK, *ATARI_RULES)
# No other environment reads these.
OF_ATARI = (*ATARI_RULES, "episodic_life", "clip_rewards", "normalise_frames")
A_TASK_FILE = "a task file"


def task_settings(env: str) -> tuple[str, ...]:
    """Return the names of the settings that returns on this environment depend on."""
    return ATARI_TASK if env.startswith("ALE/") else TASK


def stored_setting(config: dict[str, Any], section: str, name: str) -> Any:
    """Return a value of stored settings, or None if they lack it or are damaged."""
    values = config.get(section)
    return values.get(name) if isinstance(values, dict) else None


def evaluates(config: dict[str, Any]) -> bool:
    """Return whether evaluations choose the best checkpoint, and not the returns in training."""
    return stored_setting(config, "run", "eval_every") is not None


def task_of(config: dict[str, Any]) -> str:
    """Return a text that must be equal for the `best_return` of two checkpoints to be comparable."""
    words = [environment_of(config)]
    if evaluates(config):
        words.append("evaluated")
        if config["run"].get("eval_greedy") is True:
            words.append("greedily")
        # Simulators for evaluation may differ from those for training. Where that is known, auto means new.
        if config["run"].get("eval_simulators") == "own":
            words.append("as trained")
    return " ".join(words)


def environment_of(config: dict[str, Any]) -> str:
    """Return a text that must be equal for the returns of two starts of one run to be comparable."""
    environment = config.get("environment")
    if not isinstance(environment, dict):
        return "[]"
    # A resume may name a task file by another path, and has compared its content.
    if str(environment.get("env")).lower().endswith(".toml"):
        environment = environment | {"env": A_TASK_FILE}
    if isinstance(arguments := environment.get("env_kwargs"), list | tuple):
        environment = environment | {"env_kwargs": sorted(arguments, key=lambda text: str(text).partition("=")[0])}
    return describe_environment(environment)


def describe_environment(environment: dict[str, Any]) -> str:
    """Return the settings that returns depend on, of the section [environment], as transitions store them."""
    # The metrics of the first release lack these.
    environment = {"env_kwargs": [], "wrapper": []} | environment
    values: list[object] = [environment.get(name) for name in task_settings(str(environment.get("env")))]
    # Without them the text is the one that earlier releases have stored with their transitions.
    variations: dict[str, object] = {name: environment[name] for name in VARIATIONS if environment.get(name)}
    if variations:
        values.append(variations)
    return json.dumps(values)
