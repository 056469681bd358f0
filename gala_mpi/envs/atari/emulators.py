"""Atari games: ALE's own vector of emulators, or on one thread `serial_atari`, which returns the same sooner."""

from __future__ import annotations

from typing import Any

import gymnasium
from gymnasium.vector import AutoresetMode

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.environments import FIRE, Simulators
from gala_mpi.errors import ConfigError

# What Gymnasium's environments alone have, and what stands in its place.
NOT_FOR_ATARI = {
    "env_kwargs": "use the Atari options, such as --frame-skip and --sticky-actions",
    "wrapper": "they are preprocessed in C++; to wrap raw frames, use an id such as PongNoFrameskip-v4",
    "max_episode_steps": "use --max-frames",
    "workers": "they step in threads, so leave it out",
}


def is_atari(env: str) -> bool:
    """Whether a Gymnasium id is a game of the Arcade Learning Environment."""
    return env.startswith("ALE/")


def check_atari(config: EnvironmentConfig) -> None:
    """Raise ConfigError if the game is not known, or a setting is not for it."""
    _game(config.env)
    for name, remedy in NOT_FOR_ATARI.items():
        if getattr(config, name):
            raise ConfigError.because(name, f"not available for ALE/ ids: {remedy}")


def describe_atari(config: EnvironmentConfig) -> str:
    """The preprocessing and the rules of a game, in one line."""
    sticky = f"{config.sticky_actions:g}"
    if not config.sticky_actions:
        sticky = f"off ({config.env} registers 0.25: --sticky-actions 0.25)"
    return (
        f"Atari: 4 stacked grey frames of 84 x 84, frame skip {config.frame_skip}, up to {config.noop_max} no-op "
        f"frames, sticky actions {sticky}"
    )


def make_emulators(config: EnvironmentConfig, threads: int, **frames: Any) -> Any:
    """ALE's vector, for a group of simulators; `frames` says what it shows otherwise than a policy sees.

    Raises ConfigError for a game unknown.
    """
    from ale_py.vector_env import AtariVectorEnv

    class Emulators(AtariVectorEnv):
        def close_extras(self, **kwargs: Any) -> None:
            """Free them and their threads at once: ALE prints pages of warnings if they outlive the interpreter."""
            vars(self).pop("ale", None)

    count = len(config.groups[0])
    return Emulators(
        _game(config.env),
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


def make_atari(config: EnvironmentConfig, threads: int) -> Simulators:
    """The emulators of one rank. Raises ConfigError if the game is not known."""
    from gala_mpi.envs.atari.serial import SerialAtari, matches_ale

    # A single ALE holds the interpreter's lock while it emulates: only ALE's vector can use several threads.
    serial = min(threads, len(config.groups[0])) == 1 and matches_ale()
    try:
        groups: list[Any] = [
            SerialAtari(_game(config.env), config) if serial else make_emulators(config, threads) for _ in config.groups
        ]
    except MemoryError as error:
        raise ConfigError.because("simulators", "the emulators do not fit into memory; use fewer") from error
    actions = groups[0].action_set if serial else groups[0].ale.get_action_set()
    fires = any(action.name == "FIRE" for action in actions[FIRE : FIRE + 1])
    return Simulators(
        *groups,
        clip_rewards=config.clip_rewards,
        episodic_life=config.episodic_life,
        fire_after_life=config.episodic_life and fires,
    )


def _game(env: str) -> str:
    """The ROM's name for an id such as ALE/MsPacman-v5."""
    import ale_py

    gymnasium.register_envs(ale_py)
    spec = gymnasium.registry.get(env)
    if spec is None or spec.kwargs.get("obs_type") == "ram":
        raise ConfigError("env", env, "a known game such as ALE/Pong-v5 or ALE/SpaceInvaders-v5")
    return str(spec.kwargs["game"])
