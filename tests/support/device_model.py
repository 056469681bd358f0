"""Every interleaving of messages from device to device: one sender, one receiver, and the streams of their devices.

The control word, and who owns which slot, are those of `mailbox_model`, whose swaps are one transition here: inside a
node they are the processor's atomics. What is added is that a device does its work after the call that gave it:

    snapshot[w]  the sender's parameters as they were posted. The learner has them copied there, at once for the model.
    slots[s][w]  word w of slot s, on the receiver's device. The sender's device copies the snapshot there, word by
                 word, in any order, as it is then. The receiver's device reads them likewise, in the mix.

An event is done when the device has done all that was given before it: the guard of the host's next step. The sender
publishes once its copy is done, and posts again after that; the receiver takes once its last mix is done. Both guards
are fields of `Protocol`, and can be left out.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from explorer import Invariant, Result, Step, explore

FRESH = 4


@dataclass(frozen=True)
class Protocol:
    """The sizes of the model and its switches; the defaults are the protocol as designed."""

    updates: int = 5
    words: int = 2
    publishes_after_the_copy: bool = True
    takes_after_the_mix: bool = True


class Read(NamedTuple):
    """A word that a device is to read for a mix, and the message that the header names."""

    slot: int
    word: int
    message: int


class State(NamedTuple):
    """`update` was posted last, `published` is the newest that was; `copying` and `reading` have words not yet done."""

    slots: tuple[tuple[int, ...], ...]
    snapshot: int = 0
    control: int = 1
    back: int = 0
    front: int = 2
    update: int = 0
    unpublished: int = 0
    published: int = 0
    copying: tuple[tuple[int, int], ...] = ()  # slot, word
    reading: tuple[Read, ...] = ()
    torn: bool = False  # ghost: whether some word was of another message


def initial_state(protocol: Protocol) -> State:
    return State(slots=((0,) * protocol.words,) * 3)


def sender_steps(protocol: Protocol, state: State) -> Iterator[Step]:
    """The host's next step, and what its device may do next."""
    if state.update < protocol.updates and not state.unpublished:
        update = state.update + 1
        copying = (*state.copying, *((state.back, word) for word in range(protocol.words)))
        after = state._replace(update=update, snapshot=update, unpublished=update, copying=copying)
        yield Step("sender", f"posts {update} into slot {state.back}", after)
    if state.unpublished and not (state.copying and protocol.publishes_after_the_copy):
        after = state._replace(
            control=state.back | FRESH, back=state.control & 3, published=state.unpublished, unpublished=0
        )
        yield Step("sender", f"publishes {state.unpublished}", after)
    for place in dict.fromkeys(state.copying):
        slot, word = place
        words = (*state.slots[slot][:word], state.snapshot, *state.slots[slot][word + 1 :])
        slots = (*state.slots[:slot], words, *state.slots[slot + 1 :])
        index = state.copying.index(place)
        copying = (*state.copying[:index], *state.copying[index + 1 :])
        action = f"its device copies word {word} of {state.snapshot} to slot {slot}"
        yield Step("sender", action, state._replace(slots=slots, copying=copying))


def receiver_steps(protocol: Protocol, state: State) -> Iterator[Step]:
    """The same of the other side. Its header is the host's, and always that of the message."""
    if state.control & FRESH and not (state.reading and protocol.takes_after_the_mix):
        front, message = state.control & 3, state.published
        reading = (*state.reading, *(Read(front, word, message) for word in range(protocol.words)))
        after = state._replace(control=state.front, front=front, reading=tuple(sorted(reading)))
        yield Step("receiver", f"takes {message}, mixes slot {front}", after)
    for read in state.reading:
        found = state.slots[read.slot][read.word]
        reading = tuple(other for other in state.reading if other != read)
        after = state._replace(reading=reading, torn=state.torn or found != read.message)
        yield Step("receiver", f"its device reads {found} in word {read.word} of slot {read.slot}", after)


def successors(protocol: Protocol, state: State) -> tuple[Step, ...]:
    """Every transition that is enabled in a state."""
    return (*sender_steps(protocol, state), *receiver_steps(protocol, state))


def whole(state: State, _: tuple[Step, ...]) -> bool:
    """Each word that is mixed is of the message that the header names."""
    return not state.torn


def exclusive(state: State, _: tuple[Step, ...]) -> bool:
    """No slot is written by one device while the other may read it."""
    return not {slot for slot, _ in state.copying} & {read.slot for read in state.reading}


INVARIANTS: Mapping[str, Invariant] = {"whole": whole, "exclusive": exclusive}


def explored(protocol: Protocol, invariants: Mapping[str, Invariant] = INVARIANTS) -> Result:
    """Explore the protocol until a state violates an invariant."""

    def enabled(state: Any) -> tuple[Step, ...]:
        return successors(protocol, state)

    return explore(initial_state(protocol), enabled, invariants)
