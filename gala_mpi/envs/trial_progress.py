"""Where a plant is in a trial that runs while its simulator is made, so that a crash or a hang can be located.

A worker writes `CURRENT`, which lies in memory that it shares with its rank. The rank only reads it, and quotes the
place only once the worker has ended or is late.
"""

from __future__ import annotations

import contextlib
import ctypes
import time
from collections.abc import Iterator

from gala_mpi.user_code import note_progress

# Beyond the time limit of `check`, a call hangs if it takes this many times as long as any before.
HANG_FACTOR = 10
SHORTEST_HANG_S = 10.0
PLACE_BYTES = 256


def hang_limit_s(slowest_s: float) -> float:
    """Return the time after which a call counts as hung, if none before has taken more than `slowest_s`."""
    return max(HANG_FACTOR * slowest_s, SHORTEST_HANG_S)


class TrialProgress(ctypes.Structure):
    """The call of the plant that is under way, if any, and what the earlier ones have taken."""

    _fields_ = (("slowest_s", ctypes.c_double), ("has_stepped", ctypes.c_bool), ("place", ctypes.c_char * PLACE_BYTES))

    def hangs(self, waited_s: float) -> bool:
        """Tell whether a call that has lasted `waited_s` hangs. The first start and step may take any time."""
        return bool(self.place and self.has_stepped and waited_s > hang_limit_s(self.slowest_s))

    def locate(self, reason: str) -> str:
        """Add the place of the call to the description of a fault."""
        return f"{reason}, {self.place.decode(errors='replace')}" if self.place else reason


CURRENT = TrialProgress()


@contextlib.contextmanager
def trial_call(place: str, *, is_step: bool = False) -> Iterator[None]:
    """Count the block as a call of a simulator, which has --simulator-timeout-s for itself."""
    note_progress()
    CURRENT.place = place.encode()[:PLACE_BYTES]
    began_s = time.monotonic()
    try:
        yield
    finally:
        CURRENT.place = b""
        CURRENT.slowest_s = max(CURRENT.slowest_s, time.monotonic() - began_s)
        CURRENT.has_stepped |= is_step
        note_progress()
