"""See `Forwarder`."""

from functools import partial

from gala_mpi.learning.algorithms.spec import Forwarder

ModelBased = partial(Forwarder, "model-based")
