"""The old name of `BatchController`."""

from gala_mpi.control.controllers import BatchController

Baseline = BatchController
