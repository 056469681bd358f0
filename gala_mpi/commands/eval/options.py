"""What `gala-mpi eval` can be told."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi.errors import ConfigError, at_home
from gala_mpi.inference.protocol import PlayOptions

FILMS = (".mp4", ".gif")


@dataclass(frozen=True)
class EvalOptions(PlayOptions):
    """The policies to evaluate, the protocol, and the outputs."""

    csv: Path | None = None
    """Write a row for each episode to this file."""
    json: bool = False
    """Print JSON instead of the table."""
    video: Path | None = None
    """Record a video of the first episode: .mp4 or .gif."""
    watch: bool = False
    """Show the first episode in a window."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("csv", "video"):
            if (path := getattr(self, name)) is not None:
                object.__setattr__(self, name, at_home(name, path))
        if self.video is not None and self.video.suffix.lower() not in FILMS:
            raise ConfigError("video", str(self.video), f"a file whose name ends with {' or '.join(FILMS)}")
