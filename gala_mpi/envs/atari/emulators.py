"""Atari games: ALE's own vector of emulators, or on one thread `SerialAtari`, which returns the same sooner."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode

from gala_mpi.envs.lives import FIRE
from gala_mpi.envs.rows import Info, LearningRules, RowVectorEnv, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.wrapper_chain import Chain
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import SimulatorError

EMULATED_FRAMES_PER_S = 60
SCREEN_HEIGHT = 210
SCREEN_WIDTH = 160


def make_emulators(config: EnvironmentConfig, threads: int, **frames: Any) -> Any:
    """Make ALE's vector for a group of simulators. `frames` are options for other frames than a policy sees.

    Raises ConfigError if the game is not known.
    """
    from ale_py.vector_env import AtariVectorEnv

    class Emulators(AtariVectorEnv):
        def close_extras(self, **kwargs: Any) -> None:
            """Free them and their threads at once: ALE prints pages of warnings if they outlive the interpreter."""
            vars(self).pop("ale", None)

    count = len(config.groups[0])
    return Emulators(
        find_rom(config.env),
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


def make_fastest_emulators(config: EnvironmentConfig, threads: int) -> Any:
    """Make the emulators of one group, in the form that is fastest on `threads`. Raises ConfigError."""
    from gala_mpi.envs.atari.serial import SerialAtari, matches_ale

    # A single ALE holds the interpreter's lock while it emulates: only ALE's vector can use several threads.
    serial = min(threads, len(config.groups[0])) == 1 and matches_ale()
    try:
        return SerialAtari(find_rom(config.env), config) if serial else make_emulators(config, threads)
    except MemoryError as error:
        raise ConfigError.because("simulators", "the emulators do not fit into memory; use fewer") from error


class AtariVector(RowVectorEnv):
    """The `emulators` of one group, on at most `threads`. Raises ConfigError if they cannot be made.

    ALE gives either prepared frames or the screen in colour. So for pictures a twin in colour repeats the first
    emulator's episode: with one seed and the same actions both go the same way, sticky actions included.
    """

    may_offer_masks = False

    def __init__(self, config: EnvironmentConfig, threads: int) -> None:
        self.emulators = emulators = make_fastest_emulators(config, threads)
        self.num_envs = emulators.num_envs
        self.single_action_space = emulators.single_action_space
        self.arrange(emulators.single_observation_space)
        self.chain = Chain()
        actions = emulators.action_set if hasattr(emulators, "action_set") else emulators.ale.get_action_set()
        has_fire = any(action.name == "FIRE" for action in actions[FIRE : FIRE + 1])
        self.rules = LearningRules(config.clip_rewards, config.episodic_life, config.episodic_life and has_fire)
        self._config = config
        self._twin: Any = None
        self._picture: Array = np.zeros((SCREEN_HEIGHT, SCREEN_WIDTH, 3), np.uint8)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, Info]:
        """Begin an episode in each emulator, with consecutive seeds."""
        if self._twin is not None:
            self._picture = self._twin.reset(seed=seed)[0][0, 0]
        observations, info = self.emulators.reset(seed=seed)
        return observations, info

    def step(self, actions: Array) -> Stepped:
        """Take the `actions` (N,), and begin a new episode where one ends."""
        observations, rewards, terminated, truncated, info = self.emulators.step(actions)
        if ended := (terminated | truncated).nonzero()[0].tolist():
            info["ended"] = {index: {} for index in ended}
        if self._twin is not None:
            screens, twin_rewards, *_ = self._twin.step(actions[:1])
            self._picture = screens[0, 0]
            if twin_rewards[0] != rewards[0]:
                raise SimulatorError("two emulators with one seed have diverged, so no video can be recorded")
        return observations, rewards, terminated, truncated, info

    def begin_pictures(self) -> None:
        """Make the twin in colour, which follows from the next reset on."""
        single = replace(self._config, simulators=1)
        self._twin = make_emulators(
            single, 1, grayscale=False, stack_num=1, img_height=SCREEN_HEIGHT, img_width=SCREEN_WIDTH
        )

    def picture(self) -> tuple[Array, float | None]:
        """Return the first emulator's screen in colour, and its pictures per second."""
        return self._picture, EMULATED_FRAMES_PER_S / self._config.frame_skip

    def end_pictures(self) -> None:
        """Free the twin."""
        if self._twin is not None:
            self._twin.close()
            self._twin = None

    def close_extras(self, **_: Any) -> None:
        """Free the emulators."""
        self.end_pictures()
        self.emulators.close()


def find_rom(env: str) -> str:
    """Return the ROM's name for an id such as ALE/MsPacman-v5. Raises ConfigError if there is no such game."""
    import ale_py

    gymnasium.register_envs(ale_py)
    spec = gymnasium.registry.get(env)
    if spec is None or spec.kwargs.get("obs_type") == "ram":
        raise ConfigError("env", env, "a known game such as ALE/Pong-v5 or ALE/SpaceInvaders-v5")
    return str(spec.kwargs["game"])
