"""See `Forwarder`."""

from functools import partial

from gala_mpi.learning.algorithms.spec import Forwarder

PPO = partial(Forwarder, "ppo")
