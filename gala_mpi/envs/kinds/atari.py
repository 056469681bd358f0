"""Atari games, emulated and preprocessed by ALE. `envs.atari` has the emulators."""

from __future__ import annotations

import math
from pathlib import Path

from gala_mpi.envs.atari.emulators import AtariVector, find_rom
from gala_mpi.envs.kinds.kind import EnvInfo, Group, Kind, Traits
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition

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

    def with_episodes_of(self, steps: int) -> EnvironmentConfig:
        """Raise ValueError, as a game has no limit in steps."""
        raise ValueError("an Atari game keeps its --max-frames")

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """Name the preprocessing and the rules."""
        return [self.traits.preprocessing]

    def make_vector(self, group: Group) -> AtariVector:
        """Make the emulators of a group, in ALE's threads if the rank has several cores."""
        return AtariVector(self.config, group.threads)
