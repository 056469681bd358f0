"""What `gala-mpi eval` can be told."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi.errors import ConfigError, at_home
from gala_mpi.evaluation.protocol import PlayOptions

SUFFIXES = {"video": (".mp4", ".gif"), "plot": (".png", ".svg", ".pdf")}
FILES = ("csv", "video", "plot", "trace")


@dataclass(frozen=True)
class EvalOptions(PlayOptions):
    """The policies to evaluate, the protocol, and the outputs."""

    csv: Path | None = None
    """Write a row for each episode to this file."""
    json: bool = False
    """Print JSON instead of the table."""
    plot: Path | None = None
    """Plot the observations, actions and rewards of the first episode against time, beside those of each baseline:
    .png, .svg or .pdf."""
    trace: Path | None = None
    """Write the same as CSV, with a row for each step."""
    video: Path | None = None
    """Record a video of the first episode: .mp4 or .gif."""
    watch: bool = False
    """Show the first episode in a window."""
    stress: bool = False
    """Then play all again under sensor noise, late actions, weaker and stronger actuators, and longer episodes. That
    takes ten times as many steps. The run's report shows the result."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in FILES:
            if (path := getattr(self, name)) is not None:
                object.__setattr__(self, name, at_home(name, path))
        for name, suffixes in SUFFIXES.items():
            if (path := getattr(self, name)) is not None and path.suffix.lower() not in suffixes:
                raise ConfigError(name, str(path), f"a file whose name ends with {' or '.join(suffixes)}")
        if self.csv and self.trace and self.csv.absolute() == self.trace.absolute():
            raise ConfigError("trace", str(self.trace), "another file than that of --csv")
