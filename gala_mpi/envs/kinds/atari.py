"""Atari games, emulated and preprocessed by ALE. `envs.atari` has the emulators. Local."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from gala_mpi.envs.atari.emulators import make_vector, rom_of, starts_with_fire
from gala_mpi.envs.atari.ids import current_id
from gala_mpi.envs.atari.video import coloured_view
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.kinds.kind import Group, Kind, Vector
from gala_mpi.envs.pictures import Shown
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
RULES = ("frame_skip", "max_frames", "noop_max", "sticky_actions")


class Atari(Kind):
    """The ids that begin with ALE/. Its emulators exist only as a vector, so it has no `make`."""

    title = "an Atari game"
    settings = (
        "frame_skip",
        "noop_max",
        "sticky_actions",
        "max_frames",
        "episodic_life",
        "clip_rewards",
        "normalise_frames",
    )
    most_simulators = 2**10
    tuned_presets = ("atari", "gala-atari", "atari-ppo")
    starts_programs = False
    resets_exactly = True
    may_share_state = False
    scales_inputs = True
    restart_advice = ""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Whether the id is a game of the Arcade Learning Environment."""
        return config.env.startswith("ALE/")

    def canonical_name(self, env: str) -> str:
        """An older id stands for the preprocessed game."""
        return current_id(env) or env

    def check(self, *, dry: bool = False) -> None:
        """Look the game up, and refuse the settings that its emulators cannot serve."""
        rom_of(self.config.env)
        for name, remedy in UNAVAILABLE.items():
            if getattr(self.config, name):
                raise ConfigError.because(name, f"not available for ALE/ ids{remedy}")

    def check_condition(self, condition: Condition) -> None:
        """The emulators take no arguments."""
        if condition.changes:
            raise condition.refusal("not available for ALE/ ids: use the Atari options, such as --sticky-actions")

    def check_transitions(self) -> None:
        """Transitions have no form for stacked frames and lost lives."""
        raise ConfigError.because("record_transitions", "not available for ALE/ ids; leave it out")

    def vector(self, group: Group) -> Vector:
        """The emulators of a group, in ALE's threads if the rank has several cores."""
        return make_vector(self.config, group.threads)

    def learning_rules(self, vector: Vector) -> dict[str, Any]:
        """Clipped rewards, and an end at each lost life."""
        return {
            "clip_rewards": self.config.clip_rewards,
            "episodic_life": self.config.episodic_life,
            "fire_after_life": self.config.episodic_life and starts_with_fire(vector),
        }

    def network_threads(self, cores: int) -> int:
        """Convolutions of frames are long enough to use all."""
        return cores

    def rules(self) -> dict[str, Any]:
        """The settings that scores depend on."""
        found = {name: getattr(self.config, name) for name in RULES}
        return found | {"fire_after_lost_life": self.config.episodic_life}

    def with_episodes_of(self, steps: int) -> EnvironmentConfig:
        """A game has no limit in steps."""
        raise ValueError("an Atari game keeps its --max-frames")

    def longest_episode(self) -> int:
        """The steps that --max-frames allows."""
        return math.ceil(self.config.max_frames / self.config.frame_skip)

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """The preprocessing and the rules."""
        return [self._preprocessing()]

    def work_of(self, steps: int) -> tuple[int, str]:
        """Emulator frames."""
        return steps * self.config.frame_skip, "frames"

    def view(self, simulators: Simulators) -> Shown:
        """The screen in colour, not the frames that the policy sees."""
        return coloured_view(self.config, simulators)

    def export_notes(self) -> list[str]:
        """The preprocessing is ALE's, and so is not exported."""
        return [f"the file lacks the preprocessing. {self._preprocessing()}"]

    def _preprocessing(self) -> str:
        config = self.config
        sticky = f"{config.sticky_actions:g}"
        if not config.sticky_actions:
            sticky = f"off ({config.env} registers 0.25: --sticky-actions 0.25)"
        return (
            f"Atari: 4 stacked grey frames of 84 x 84, frame skip {config.frame_skip}, up to {config.noop_max} no-op "
            f"frames, sticky actions {sticky}"
        )
