"""Older ids of Atari games, such as BreakoutNoFrameskip-v4, which give raw frames when Gymnasium makes them.

A new run uses ALE/Breakout-v5 instead, with the usual preprocessing, and stores that id. A run that has stored an
older id therefore always means the raw environment.
"""

from __future__ import annotations

import logging
import re

import gymnasium

from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import import_named

OLDER = re.compile(r"(?:ale_py:)?(?P<id>(?P<game>[A-Za-z0-9]+?)(?:NoFrameskip|Deterministic)?-v[045])")
log = logging.getLogger(__name__)


def current_id(env: str) -> str | None:
    """Return ALE/Game-v5 if `env` is another id of that game, else None. It registers ALE's ids if `env` may be one."""
    if (match := OLDER.fullmatch(env)) is None:
        return None
    spec = gymnasium.registry.get(match["id"])
    if spec is not None and not str(spec.entry_point).startswith("ale_py"):
        return None
    import ale_py

    gymnasium.register_envs(ale_py)
    game_id = f"ALE/{match['game']}-v5"
    return game_id if game_id in gymnasium.registry else None


def preprocessing_settings(config: EnvironmentConfig, stored: str | None) -> dict[str, object]:
    """Return the settings that turn an older id into the preprocessed game.

    `stored` is the id of the run that is resumed or evaluated, if any. There are no settings if the user prepares the
    environment or observes its memory, or if the run has raw frames. Raises ConfigError if an import fails, or if
    frames would stay raw.
    """
    if config.wrapper or config.env == stored or not OLDER.fullmatch(config.env):
        return {}
    # One of them may register a Pong-v0 of its own.
    for module in config.import_:
        import_named("import", module, module)
    if (env := current_id(config.env)) is None or not (stored or env).startswith("ALE/"):
        return {}
    if config.keywords.get("obs_type") == "ram":
        return {}
    if config.env_kwargs:
        hint = f"use {env} with the Atari options, or prepare the frames in a --wrapper"
        raise ConfigError.because("env_kwargs", f"with them, {config.env} gives raw frames; {hint}")
    if stored is None:
        note = "with the Atari preprocessing; a --wrapper of your own turns that off"
        log.warning("%s runs as %s, %s", config.env, env, note)
    settings: dict[str, object] = {"env": env, "workers": 0}
    if config.max_episode_steps is not None:
        frames = config.max_episode_steps * (1 if "NoFrameskip" in config.env else config.frame_skip)
        settings |= {"max_episode_steps": None, "max_frames": frames}
    return settings
