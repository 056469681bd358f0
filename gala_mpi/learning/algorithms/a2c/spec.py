"""See `Forwarder`."""

from functools import partial

from gala_mpi.learning.algorithms.spec import Forwarder

A2C = partial(Forwarder, "a2c")
