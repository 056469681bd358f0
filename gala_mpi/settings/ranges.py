"""Range checks of a section's settings. Each raises ConfigError."""

from __future__ import annotations

from gala_mpi.errors import ConfigError


def at_least(section: object, lowest: float, *names: str, below: int = 2**63) -> None:
    """Raise ConfigError unless each named setting is None, or at least `lowest` and below `below`."""
    for name in names:
        value = getattr(section, name)
        if value is not None and not lowest <= value < below:
            power = below.bit_length() - 1
            raise ConfigError(name, value, f"a number of at least {lowest:g}, below 2**{power}")


def above_zero(section: object, *names: str) -> None:
    """Raise ConfigError unless each named setting is None, or finite and positive."""
    for name in names:
        value = getattr(section, name)
        if value is not None and not 0 < value < float("inf"):
            raise ConfigError(name, value, "a finite number above 0")


def fraction(section: object, *names: str) -> None:
    """Raise ConfigError unless each named setting is from 0 to 1."""
    for name in names:
        value = getattr(section, name)
        if not 0 <= value <= 1:
            raise ConfigError(name, value, "a number from 0 to 1")
