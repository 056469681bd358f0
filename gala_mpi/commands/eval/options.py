"""What `gala-mpi eval` can be told, and what all of its ranks know."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi.config import TrainConfig
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.inference.options import RunOptions
from gala_mpi.inference.parameters import Learned

FILMS = (".mp4", ".gif")


@dataclass(frozen=True)
class EvalOptions(RunOptions):
    """The policies to evaluate, the protocol, and the outputs."""

    policy: tuple[str, ...] = ("auto",)
    """mean: the mean of all ranks' newest policies; best: the best by mean return in training; members: each rank's; or
    ranks by their numbers. Several are compared, on the same episodes. auto: mean, or best under --exchange
    none."""
    episodes: int = 30
    """Episodes for each policy."""
    greedy: bool = False
    """Take the likeliest action each time, rather than a sampled one as in training."""
    seed: int = 1
    """The same seed gives the same episodes, on any number of ranks."""
    max_episode_steps: int = 27_000
    """Agent steps after which an episode is truncated, and counts with its return so far.
    The limits of the environment and of the run still hold."""
    noop_max: int | None = None
    """Atari: greatest number of random no-op emulator frames before an episode; by default that of the run."""
    sticky_actions: float | None = None
    """Atari: probability that the emulator repeats the previous action; by default that of the run."""
    csv: Path | None = None
    """Write a row for each episode to this file."""
    json: bool = False
    """Print JSON instead of the table."""
    video: Path | None = None
    """Record a video of the first episode: .mp4 or .gif."""
    watch: bool = False
    """Show the first episode in a window."""
    simulators: int | None = None
    """Environment instances of each rank, of which at most 8 are used. By default as many as in training, in worker
    processes if the run had them."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("csv", "video"):
            if (path := getattr(self, name)) is not None:
                object.__setattr__(self, name, at_home(name, path))
        for name in ("episodes", "max_episode_steps", "simulators"):
            if getattr(self, name) is not None and not 1 <= getattr(self, name) < 2**31:
                raise ConfigError(name, getattr(self, name), "a number of at least 1, below 2**31")
        if not self.policy:
            raise ConfigError("policy", "", "mean, best, members, or the number of a rank")
        if not 0 <= self.seed < 2**63:
            raise ConfigError("seed", self.seed, "an integer from 0 to 2**63 - 1")
        if self.video is not None and self.video.suffix.lower() not in FILMS:
            raise ConfigError("video", str(self.video), f"a file whose name ends with {' or '.join(FILMS)}")


@dataclass(frozen=True)
class Job:
    """What all ranks know."""

    options: EvalOptions
    config: TrainConfig
    policies: list[Learned]
    layout: dict[str, list[str]] | None = None
