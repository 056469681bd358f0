"""What `gala-mpi eval` can be told, and what all of its ranks know."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi.config import TrainConfig
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.trained.options import RunOptions
from gala_mpi.trained.parameters import Learned

FILMS = (".mp4", ".gif")


@dataclass(frozen=True)
class EvalOptions(RunOptions):
    """Whose policy plays, by which rules, and what is made of it."""

    policy: tuple[str, ...] = ("auto",)
    """mean: the mean of all ranks' newest policies; best: the best by mean return in training; members: each rank's; or
    ranks by their numbers. Several are compared, on the same games. auto: mean, or best under --exchange none."""
    episodes: int = 30
    """Games of each policy."""
    greedy: bool = False
    """Take the likeliest action each time, rather than a sampled one as in training."""
    seed: int = 1
    """Seed of the games: the same one gives the same games, on any number of ranks."""
    max_episode_steps: int = 27_000
    """Agent steps after which a game is ended, and counts as it stands: some environments never end by themselves.
    The limits of the environment and of the run still hold."""
    noop_max: int | None = None
    """Atari: greatest number of random no-op steps at the start of a game; by default that of the run."""
    sticky_actions: float | None = None
    """Atari: probability that the emulator repeats the previous action; by default that of the run."""
    csv: Path | None = None
    """Write a row for each game to this file."""
    json: bool = False
    """Print JSON instead of the table."""
    video: Path | None = None
    """Film the first game: a .mp4 or .gif."""
    watch: bool = False
    """Show the first game in a window."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("csv", "video"):
            if (path := getattr(self, name)) is not None:
                object.__setattr__(self, name, at_home(name, path))
        for name in ("episodes", "max_episode_steps"):
            if not 1 <= getattr(self, name) < 2**31:
                raise ConfigError(name, getattr(self, name), "a number of at least 1, below 2**31")
        if not self.policy:
            raise ConfigError("policy", "", "mean, best, members, or the number of a rank")
        if not 0 <= self.seed < 2**63:
            raise ConfigError("seed", self.seed, "an integer from 0 to 2**63 - 1")
        if self.video is not None and self.video.suffix not in FILMS:
            raise ConfigError("video", str(self.video), f"a file whose name ends with {' or '.join(FILMS)}")


@dataclass(frozen=True)
class Job:
    """What all ranks know."""

    options: EvalOptions
    config: TrainConfig
    policies: list[Learned]
