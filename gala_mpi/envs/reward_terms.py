"""What a kind of simulator may know of its reward, as a term of what a policy sees and does."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Sensor:
    """A number of the observation: after the step at `age` 0, before it at 1. A negative index counts from the end."""

    index: int
    age: int


@dataclass(frozen=True)
class Action:
    """A number of the policy's action in the environment's units: of this step at `age` 0, of the one before at 1."""

    index: int
    age: int


@dataclass(frozen=True)
class Applied:
    """An operator or a function of a task file's formula, other than those that jump."""

    name: str
    arguments: tuple[Term, ...]


Term = float | Sensor | Action | Applied


@dataclass(frozen=True)
class KnownReward:
    """The reward is `term` plus a rest, unless the plant fails. A wrapper may have made this untrue.

    Attributes:
        term: None if nothing of use is known.
        obstacle: Why there is a rest, with the remedy. It is empty if there is none.
        failure_reward: The most that a step earns instead if the plant fails in it.
    """

    term: Term | None
    obstacle: str
    failure_reward: float


def leaves(term: Term) -> list[Sensor | Action]:
    """Return the sensors and actions that a term reads."""
    if not isinstance(term, Applied):
        return [term] if isinstance(term, Sensor | Action) else []
    read = []
    for argument in term.arguments:
        read += leaves(argument)
    return read
