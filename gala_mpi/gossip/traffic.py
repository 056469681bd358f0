"""How parameters go out and messages come in: posted, taken, mixed or rejected, and counted.

Who is sent to, and when there is a mix, `gossip` decides.

A message has the parameters in the type of the wire, and behind them the statistics that go with them (`moments`), as
they are when it is posted. They are one payload, so what protects the parameters protects both; and the statistics are
merged where, and only where, the parameters are mixed.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from gala_mpi import _native
from gala_mpi.gossip.flat import Flat
from gala_mpi.gossip.membership.neighbours import InNeighbour, InNeighbours, Received
from gala_mpi.gossip.moments import NONE, Appendix, Moments

if TYPE_CHECKING:
    from gala_mpi.gossip.transport.mailbox import About, Delivery, Message

# A message names the type of its parameters by its place here.
WIRES = ("float32", "bfloat16", "float16")
AGE = attrgetter("message_age_s")
DISTANCE = attrgetter("distance")
log = logging.getLogger(__name__)


@dataclass
class ExchangeCounters:
    """Sums since the start of the run, and the state after the last update."""

    messages_sent: int = 0
    messages_mixed: int = 0
    messages_dropped: int = 0
    messages_rejected: int = 0
    divergences: int = 0
    staleness: int = 0
    message_age_s: float = math.nan
    neighbour_distance: float = math.nan
    exchange_s: float = 0.0
    wait_s: float = 0.0

    def timed(self) -> AbstractContextManager[None]:
        """Add the time of the block to `exchange_s`."""
        return _Timer(self)


class _Timer:
    """A class, as a generator's context would cost as much as mixing a small network."""

    def __init__(self, counters: ExchangeCounters) -> None:
        self._counters = counters

    def __enter__(self) -> None:
        self._begin = time.perf_counter()

    def __exit__(self, *error: object) -> None:
        self._counters.exchange_s += time.perf_counter() - self._begin


class Traffic:
    """What a rank sends of its parameters, `flat`, and what it makes of the messages of those that are `heard`.

    wire: the number of the type of parameters under way, in `WIRES`. moments: statistics (3, n) that go with the
    parameters; they are read and merged where they are. The `counters` may be replaced.
    """

    def __init__(self, flat: Flat, wire: int, heard: InNeighbours, moments: Moments = NONE) -> None:
        self.counters = ExchangeCounters()
        self._flat = flat
        self._wire = wire
        self._heard = heard
        self._appendix = Appendix(moments, flat.size * _native.WIRE_ITEMSIZE[WIRES[wire]])
        self._as_they_are = WIRES[wire] == "float32"
        # Where a message is put together that is not written into its slot at once. Untouched it takes no memory.
        whole = self._as_they_are and not moments.size
        self._staging = None if whole else np.empty(self._appendix.end, np.uint8)
        self._warned_of_range = False

    def begin(self) -> npt.NDArray[np.float32]:
        """Return the parameters as they are now, for the calls below."""
        return self._flat.host()

    def publish(self) -> None:
        """Let go what was posted and has not gone out yet: nothing here, see `device_traffic`."""

    def all_finite(self, state: npt.NDArray[np.float32]) -> bool:
        """Return whether the parameters are finite."""
        return _native.all_finite(state)

    def post_and_mix(
        self, state: npt.NDArray[np.float32], deliveries: Sequence[Delivery], received: Sequence[Received], about: About
    ) -> bool:
        """Send the parameters, and average them with the messages. Return False, and send nothing, if they are not
        finite.

        That is one pass over the parameters, where they are sent as they are and by stores.

        Args:
            state: The parameters, as `begin` gave them.
            deliveries: The ways to this update's targets.
            received: The messages to mix.
            about: The header's fields.
        """
        end = self._appendix.end
        stored = [slot for delivery in deliveries if self._as_they_are and (slot := delivery.slot(end)) is not None]
        if not stored or len(stored) < len(deliveries):
            if not _native.all_finite(state):
                return False
            self.post(state, deliveries, about)
            self.mix(state, received)
            return True
        payloads = [message.payload for _, message in received]
        weights = self._heard.weights(received)
        copies = self._appendix.without(stored)
        others = self._appendix.without(payloads)
        finite, squared, accepted = _native.exchange(state, copies, 1 - sum(weights), others, weights)
        if finite:
            self._appendix.write(stored)
            for delivery in deliveries:
                delivery.publish(end, **about)
            self.counters.messages_sent += len(deliveries)
            self._appendix.merge(payloads, weights, accepted)
            self._account(received, weights, squared, accepted)
        return finite

    def post(self, parameters: npt.NDArray[np.float32], deliveries: Collection[Delivery], about: About) -> None:
        """Send finite parameters, or none. What the wire cannot hold is not sent, or if it is the last, as none."""
        if not deliveries:
            return
        payload: npt.NDArray[Any] = parameters
        if self._staging is not None and len(parameters):
            payload = self._staging
            (packed,) = self._appendix.without([payload])
            _native.pack([parameters], packed, WIRES[self._wire])
            self._appendix.write([payload])
            if not _native.all_finite(packed, WIRES[self._wire]):
                self._warn_of_range()
                if not about.get("last", False):
                    return
                payload = payload[:0]
        for delivery in deliveries:
            delivery.post(payload, **about)
            self.counters.messages_sent += 1

    def _warn_of_range(self) -> None:
        if not self._warned_of_range:
            self._warned_of_range = True
            log.warning(
                "parameters beyond the range of %s: they are not sent as long as that lasts; use wire bfloat16 or "
                "float32",
                WIRES[self._wire],
            )

    def take(self) -> list[Received]:
        """Return the newest message of each in-neighbour that has sent one with parameters."""
        received, dropped = self._heard.take()
        self.counters.messages_dropped += dropped
        return received

    def mix(self, state: npt.NDArray[np.float32], received: Sequence[Received]) -> None:
        """Average the parameters with what was taken."""
        payloads = [message.payload for _, message in received]
        weights = self._heard.weights(received)
        others = self._appendix.without(payloads)
        squared, accepted = _native.mix(state, 1 - sum(weights), others, weights, WIRES[self._wire])
        self._appendix.merge(payloads, weights, accepted)
        self._account(received, weights, squared, accepted)

    def _account(
        self, received: Sequence[Received], weights: list[float], squared: list[float], accepted: list[bool]
    ) -> None:
        """Note what became of messages in a mix."""
        if any(accepted):
            self._flat.store_host()
        for (neighbour, message), weight, distance, mixed in zip(received, weights, squared, accepted, strict=True):
            if mixed:
                self.counters.messages_mixed += 1
                neighbour.distance = math.sqrt(distance)
                neighbour.note_mixed(message, weight)
            else:
                self._reject(neighbour, message)

    def _reject(self, neighbour: InNeighbour, message: Message) -> None:
        neighbour.held = None
        self.counters.messages_rejected += 1
        if self.counters.messages_rejected & (self.counters.messages_rejected - 1) == 0:
            log.warning(
                "message %d of rank %d has values that are not finite: not mixed (%d rejected so far)",
                message.update,
                neighbour.rank,
                self.counters.messages_rejected,
            )

    def settle(self, received: list[Received]) -> None:
        """Update the staleness and the counters after a mix of `received`."""
        mixed = self._heard.settle(received)
        counters = self.counters
        if self._heard.some:
            counters.staleness = 0 if mixed else counters.staleness + 1
        if mixed:
            counters.message_age_s = max(map(AGE, mixed))
            counters.neighbour_distance = sum(map(DISTANCE, mixed)) / len(mixed)

    def adopt(self, state: npt.NDArray[np.float32]) -> bool:
        """Take over whole the newest message that is held or there, and finite; whether there was one."""
        self.take()
        for neighbour, message in self._heard.held():
            state.fill(0)
            others = self._appendix.without([message.payload])
            _, (accepted,) = _native.mix(state, 0.0, others, [1.0], WIRES[self._wire])
            if accepted:
                self._flat.store_host()
                self._appendix.take_over(message.payload)
                return True
            self._reject(neighbour, message)
            state.fill(math.nan)
        return False
