"""Atari games, which ALE emulates and preprocesses.

They step in ALE's own vector of emulators, or on one thread in `SerialAtari`, which returns the same sooner.

Older ids, such as BreakoutNoFrameskip-v4, give raw frames when Gymnasium makes them. A new run uses ALE/Breakout-v5
instead, with the usual preprocessing, and stores that id. So a run that has stored an older id always means the raw
environment.
"""

from __future__ import annotations

import logging
import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode

from gala_mpi.envs.kinds.kind import EnvInfo, Group, Kind, Traits
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import FIRE
from gala_mpi.envs.vector import Info, LearningRules, RowVectorEnv, Stepped
from gala_mpi.envs.wrappers import WrapperInfo
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.env_kwargs import Condition
from gala_mpi.user_code import SimulatorError, import_named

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
    from gala_mpi.envs.kinds.serial_atari import SerialAtari, matches_ale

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
        self.chain = WrapperInfo()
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


# Settings that only other kinds serve, and what stands in their place.
UNAVAILABLE = {
    "env_kwargs": ": use the Atari options, such as --frame-skip and --sticky-actions",
    "wrapper": ": they are preprocessed in C++; to wrap raw frames, use an id such as PongNoFrameskip-v4",
    "max_episode_steps": ": use --max-frames",
    "workers": ": they step in threads, so leave it out",
    "action_masks": "; leave it out",
    "log_info": "; leave it out",
    "max_env_restarts": "; leave it out",
}
SETTINGS = (
    "frame_skip",
    "noop_max",
    "sticky_actions",
    "max_frames",
    "episodic_life",
    "clip_rewards",
    "normalise_frames",
)
# The settings that scores depend on.
RULES = ("frame_skip", "max_frames", "noop_max", "sticky_actions")


class Atari(Kind):
    """The ids that begin with ALE/. Its emulators exist only as a vector, so it has no `make`."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Tell whether the id is a game of the Arcade Learning Environment."""
        return config.env.startswith("ALE/")

    @property
    def traits(self) -> Traits:
        """The emulators run in the rank's process, and are never rebuilt."""
        config = self.config
        sticky = f"{config.sticky_actions:g}"
        if not config.sticky_actions:
            sticky = f"off ({config.env} registers 0.25: --sticky-actions 0.25)"
        return Traits(
            title="an Atari game",
            own_settings=SETTINGS,
            most_simulators=2**10,
            starts_programs=False,
            restart_advice="",
            resets_exactly=True,
            preprocessing=(
                f"Atari: 4 stacked grey frames of 84 x 84, frame skip {config.frame_skip}, up to {config.noop_max} "
                f"no-op frames, sticky actions {sticky}"
            ),
            frames_per_step=config.frame_skip,
        )

    def describe(self) -> EnvInfo:
        """Collect the settings that scores depend on."""
        config = self.config
        return EnvInfo(
            longest_episode=math.ceil(config.max_frames / config.frame_skip),
            rules={name: getattr(config, name) for name in RULES} | {"fire_after_lost_life": config.episodic_life},
            may_share_state=False,
        )

    def check(self, *, dry: bool = False) -> None:
        """Look the game up, and refuse the settings that its emulators cannot serve."""
        find_rom(self.config.env)
        for name, hint in UNAVAILABLE.items():
            if getattr(self.config, name):
                raise ConfigError.because(name, f"not available for ALE/ ids{hint}")

    def check_condition(self, condition: Condition) -> None:
        """Refuse any change, as the emulators take no arguments."""
        if condition.changes:
            raise condition.refusal("not available for ALE/ ids: use the Atari options, such as --sticky-actions")

    def with_episode_steps(self, steps: int) -> EnvironmentConfig:
        """Raise ValueError, as a game has no limit in steps."""
        raise ValueError("an Atari game keeps its --max-frames")

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """Name the preprocessing and the rules."""
        return [self.traits.preprocessing]

    def make_vector(self, group: Group) -> AtariVector:
        """Make the emulators of a group, in ALE's threads if the rank has several cores."""
        return AtariVector(self.config, group.threads)
