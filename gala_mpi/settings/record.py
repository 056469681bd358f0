"""The section [record]: settings of metrics and checkpoints."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from gala_mpi.errors import ConfigError, at_home
from gala_mpi.settings.ranges import above_zero, at_least


@dataclass(frozen=True, kw_only=True)
class RecordConfig:
    """What a run writes: an HDF5 file and checkpoints for each rank."""

    out: Path | None = None
    """Folder of the run. It must not hold a run yet. By default a new folder under runs/."""
    record_every: int = 10
    """Updates between two rows of the tables updates, profile and neighbours. The first and last update get a row
    too, and so does one every flush-every-s. If updates take longer than that, each gets a row."""
    flush_every_s: float = 5.0
    """Seconds between two writes to the file. A killed run loses at most the rows of this time."""
    sketch_every_s: float = 10.0
    """Seconds between two sketches of the parameters."""
    sketch_dimension: int = 1024
    """Length of a sketch, a power of two. The relative error of a squared distance is sqrt(2 / dimension)."""
    sketch_gradients: bool = False
    """Sketch each rank's own gradient too, as often as its parameters. `gala-mpi-analysis gradients` then measures how
    alike the ranks' gradients are, under any exchange."""
    machine_every_s: float = 10.0
    """Seconds between two rows of the tables memory and devices."""
    progress_every_s: float = 10.0
    """Seconds between two lines of progress, if the output is not a terminal."""
    tensorboard: bool = False
    """Write curves for TensorBoard into the run's folder, with a point every progress-every-s seconds."""
    checkpoint_every_s: float | None = None
    """Seconds between two checkpoints of a rank. By default they come as often as 1 % of the time allows: every
    second or so in a small job, and at least every 300 s. Each rank also writes one as it begins and ends."""
    keep_checkpoints: int = 3
    """Newest checkpoints to keep for each rank. The one with the best mean return is kept as well."""
    record_transitions: bool = False
    """Store every transition in the run's folder, for --replay-from or as a dataset. SAC and model-based runs always
    do."""

    def __post_init__(self) -> None:
        if self.out is not None:
            object.__setattr__(self, "out", at_home("out", self.out))
        at_least(self, 1, "record_every", "keep_checkpoints")
        above_zero(self, "flush_every_s", "sketch_every_s", "machine_every_s", "progress_every_s", "checkpoint_every_s")
        if not 2 <= self.sketch_dimension <= 2**20 or self.sketch_dimension & (self.sketch_dimension - 1):
            raise ConfigError("sketch_dimension", self.sketch_dimension, "a power of two from 2 to 2**20")
