"""A stream of rows that every rank adds to, and every rank gets: flooded through mailboxes, without a wait.

Each rank keeps a log of the rows that were new to it, and has up to six neighbours. A message holds the end of the log,
from the row that its receiver has last acknowledged, and the sender's own acknowledgement. So a message that a newer
one replaces loses nothing, and the mailboxes give out only whole ones. No word is shared beside theirs.

Rows carry their origin and a number. Logs keep each origin's order, so a row is new if its number is above the highest
seen. Numbers that are passed over count as missed. That happens where a rank is more than one message behind a
neighbour, which leaves it a sample of the stream.

Growth: three slots of a message for each neighbour, and 8 bytes for each rank. A row takes at most 1.5 times the cube
root of the ranks in hops, and goes round a lost rank by the other edges.

Calculated for each of 1,024 ranks of SAC, with steps of 1 s, 20 sensors and 4 actuators:

    a message    1,200 transitions; the default replay holds 1.2 million, or 20 minutes
    mailboxes    5 to 11 MB: 3 messages for each neighbour, or 7 across nodes
    traffic      1.3 MB/s, and 2 to 3 times that with repeats
    delay        15 hops, of up to 50 ms with workers or solvers, else of a step
    learning     2,048 gradient steps a second, at the default replay ratio
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    from gala_mpi.gossip.delivery import Mailboxes

MESSAGE_BYTES = 2**18
FEWEST_ROWS = 32
# Between two messages to a neighbour, which bounds the traffic.
PAUSE_S = 0.01
Rows = npt.NDArray[Any]


class Circulant:
    """The graph of a stream: edges both ways, at distances of 1, the cube root of `size` and its square."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._strides = [round(size ** (power / 3)) for power in range(3)]

    def in_neighbours(self, rank: int) -> list[int]:
        """Return the ranks that send to `rank`, ascending."""
        return sorted({(rank + sign * stride) % self._size for stride in self._strides for sign in (1, -1)} - {rank})

    out_neighbours = in_neighbours


def _entry(row: np.dtype[Any]) -> np.dtype[np.void]:
    return np.dtype([("origin", "<i8"), ("number", "<i8"), ("row", f"V{row.itemsize}")])


def message_bytes(row: np.dtype[Any]) -> int:
    """Return the capacity of a mailbox for rows of this type."""
    return max(MESSAGE_BYTES, FEWEST_ROWS * _entry(row).itemsize)


class Stream:
    """The end of one `rank` of `size`, with its mailboxes over a `Circulant`.

    In a message's header, `update` is the length of the sender's log, and `agent_steps` its acknowledgement.
    """

    def __init__(self, rank: int, size: int, row: np.dtype[Any], mailboxes: Mailboxes) -> None:
        self._rank = rank
        self._row = row
        self._entry = _entry(row)
        self._mailboxes = mailboxes
        self._inboxes = mailboxes.inboxes
        self._outboxes = mailboxes.outboxes
        self._capacity = message_bytes(row) // self._entry.itemsize
        self._log = bytearray()
        self._length = 0
        self._posted = 0
        self._next_s = -math.inf
        self._highest = np.zeros(size, np.int64)
        self._read = dict.fromkeys(self._inboxes, 0)
        self._acknowledged = dict.fromkeys(self._outboxes, 0)
        self.missed = 0
        """Rows of other ranks that this one will never get."""

    def trade(self, own: Rows) -> Rows:
        """Add this rank's new rows (n,); returns those of other ranks that have arrived since the last call."""
        due = time.monotonic() >= self._next_s
        arrived = b"".join([self._take(source) for source in self._inboxes]) if due else b""
        entries = np.zeros(len(own), self._entry)
        entries["origin"] = self._rank
        entries["row"] = own.view(self._entry["row"])
        entries["number"] = self._highest[self._rank] + 1 + np.arange(len(own))
        self._highest[self._rank] += len(own)
        self._log += arrived + entries.tobytes()
        self._length += len(arrived) // self._entry.itemsize + len(own)
        del self._log[: -self._capacity * self._entry.itemsize]
        if due and self._length > self._posted:
            self._post()
        return np.frombuffer(arrived, self._entry)["row"].copy().view(self._row)

    def arrived(self) -> bool:
        """Return whether no message is under way."""
        return not any(outbox.pending for outbox in self._outboxes.values())

    def free(self) -> None:
        """Free the mailboxes, after their progress thread. Collective."""
        self._mailboxes.free()

    def _take(self, source: int) -> bytes:
        """Return the entries of a neighbour's message that are new here."""
        if (message := self._inboxes[source].take()) is None:
            return b""
        entries = message.payload.view(self._entry)
        self._read[source] = message.update
        self._acknowledged[source] = message.agent_steps
        if len(entries := entries[entries["number"] > self._highest[entries["origin"]]]):
            before = self._highest.sum()
            np.maximum.at(self._highest, entries["origin"], entries["number"])
            self.missed += int(self._highest.sum() - before) - len(entries)
        return bytes(entries.tobytes())

    def _post(self) -> None:
        self._posted = self._length
        self._next_s = time.monotonic() + PAUSE_S
        for target, outbox in self._outboxes.items():
            unread = self._log[(self._acknowledged[target] - self._length) * self._entry.itemsize :]
            outbox.post(
                np.frombuffer(unread, np.uint8), update=self._length, time_s=0.0, agent_steps=self._read[target]
            )
