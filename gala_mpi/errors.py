"""Errors of usage, each with one line that names the setting, its value and what is allowed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from gala_mpi.exit_codes import EXIT_CONFIG

LONGEST_QUOTE = 400


class UsageError(Exception):
    """A request that cannot be carried out. The text is one line that says why."""

    exit_code = EXIT_CONFIG


class ConfigError(UsageError):
    """A setting that cannot be used: names the field, the value and what is allowed.

    A name in capitals is that of an argument that has no option.
    """

    def __init__(self, name: str, value: object, allowed: str) -> None:
        super().__init__(f"{_option(name)}: invalid value {abridged(repr(value))}; expected {allowed}")

    @classmethod
    def because(cls, name: str, reason: str) -> ConfigError:
        """Make the error of a setting whose value is not simply out of range.

        Args:
            name: The setting.
            reason: The cause and the remedy.
        """
        error = cls(name, None, "")
        error.args = (f"{_option(name)}: {reason}",)
        return error

    def __reduce__(self) -> tuple[object, ...]:
        # It travels between ranks and processes, and its `args` are not those of its constructor.
        return type(self).because, ("", ""), {**vars(self), "args": self.args}


def abridged(text: str) -> str:
    """Cut the middle out of a text that is too long for a one-line message."""
    half = LONGEST_QUOTE // 2
    return text if len(text) <= LONGEST_QUOTE else f"{text[:half]}...{text[-half:]}"


def _option(name: str) -> str:
    return name if name.isupper() else f"--{name.replace('_', '-')}"


@contextlib.contextmanager
def reaching(name: str, value: object) -> Iterator[None]:
    """Turn the file system's errors within the block into a ConfigError of the setting that gave the path."""
    try:
        yield
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(name, str(value), f"an accessible path ({reason})") from error


def at_home(name: str, path: Path) -> Path:
    """Expand `~` in a setting's path, as a shell does not in --out=~/runs. Raises ConfigError."""
    if not str(path).startswith("~"):
        return path
    try:
        return path.expanduser()
    except RuntimeError as error:
        raise ConfigError(name, str(path), f"an existing user name after ~ ({error})") from error


def check_writable(name: str, path: Path, allowed: str = "a file in a folder that can be written") -> None:
    """Raise ConfigError, of the setting that gave the path, if no file can be written there."""
    with reaching(name, path):
        if not path.parent.is_dir():
            raise ConfigError(name, str(path), f"{allowed} (there is no folder {str(path.parent)!r})")
        if path.is_dir() or not os.access(path.parent, os.W_OK):
            raise ConfigError(name, str(path), allowed)
