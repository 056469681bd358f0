"""Messages from device to device are whole in every order of work, and not without either event."""

from __future__ import annotations

import pytest
from device_model import INVARIANTS, Protocol, explored

# What each wrong protocol breaks, exactly: each invariant is explored alone, as if it were the only one.
MUTATIONS = {
    "published before the copy is done": (Protocol(publishes_after_the_copy=False), {"whole", "exclusive"}),
    "a slot is given back before the mix is done": (Protocol(takes_after_the_mix=False), {"whole", "exclusive"}),
}


@pytest.mark.parametrize(("updates", "words", "at_least"), [(2, 2, 40), (4, 3, 900), (8, 2, 4000)])
def test_every_message_is_whole_in_every_order(updates: int, words: int, at_least: int) -> None:
    result = explored(Protocol(updates=updates, words=words))
    assert result.violation is None, f"\n{result}"
    assert result.states >= at_least, "the explorer left interleavings out"


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_each_event_is_needed(mutation: str) -> None:
    protocol, expected = MUTATIONS[mutation]
    broken = {name for name, holds in INVARIANTS.items() if explored(protocol, {name: holds}).violation}
    assert broken == expected
