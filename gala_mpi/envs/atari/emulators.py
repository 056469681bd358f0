"""Atari games: ALE's own vector of emulators, or on one thread `SerialAtari`, which returns the same sooner."""

from __future__ import annotations

from typing import Any

import gymnasium
from gymnasium.vector import AutoresetMode, VectorEnv

from gala_mpi.envs.lives import FIRE
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig


def make_emulators(config: EnvironmentConfig, threads: int, **frames: Any) -> Any:
    """ALE's vector, for a group of simulators; `frames` says what it shows otherwise than a policy sees.

    Raises ConfigError if the game is not known.
    """
    from ale_py.vector_env import AtariVectorEnv

    class Emulators(AtariVectorEnv):
        def close_extras(self, **kwargs: Any) -> None:
            """Free them and their threads at once: ALE prints pages of warnings if they outlive the interpreter."""
            vars(self).pop("ale", None)

    count = len(config.groups[0])
    return Emulators(
        rom_of(config.env),
        count,
        num_threads=min(threads, count),
        max_num_frames_per_episode=config.max_frames,
        repeat_action_probability=config.sticky_actions,
        autoreset_mode=AutoresetMode.SAME_STEP,
        frameskip=config.frame_skip,
        noop_max=config.noop_max,
        # ALE's own episodic life restarts the whole game at each lost life, and its clipping hides the score.
        episodic_life=False,
        reward_clipping=False,
        use_fire_reset=True,
        **frames,
    )


def make_vector(config: EnvironmentConfig, threads: int) -> VectorEnv[Any, Any, Any]:
    """The emulators of one group, in the fastest form for so many threads. Raises ConfigError."""
    from gala_mpi.envs.atari.serial import SerialAtari, matches_ale

    # A single ALE holds the interpreter's lock while it emulates: only ALE's vector can use several threads.
    serial = min(threads, len(config.groups[0])) == 1 and matches_ale()
    try:
        return SerialAtari(rom_of(config.env), config) if serial else make_emulators(config, threads)
    except MemoryError as error:
        raise ConfigError.because("simulators", "the emulators do not fit into memory; use fewer") from error


def starts_with_fire(vector: Any) -> bool:
    """Whether the game of what `make_vector` gave has the action FIRE, for which it may wait after a lost life."""
    actions = vector.action_set if hasattr(vector, "action_set") else vector.ale.get_action_set()
    return any(action.name == "FIRE" for action in actions[FIRE : FIRE + 1])


def rom_of(env: str) -> str:
    """The ROM's name for an id such as ALE/MsPacman-v5. Raises ConfigError if there is no such game."""
    import ale_py

    gymnasium.register_envs(ale_py)
    spec = gymnasium.registry.get(env)
    if spec is None or spec.kwargs.get("obs_type") == "ram":
        raise ConfigError("env", env, "a known game such as ALE/Pong-v5 or ALE/SpaceInvaders-v5")
    return str(spec.kwargs["game"])
