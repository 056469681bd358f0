"""Annotations that say how a setting is given."""

from typing import Annotated, TypeVar

T = TypeVar("T")
POSITIONAL = "positional"
REPEATED = "repeated"
STORED = "stored"
Positional = Annotated[T, POSITIONAL]
# An attribute of a stored policy, which has no flag or keyword.
Stored = Annotated[T, STORED]
# A list whose flag is repeated, with one value each time.
Repeated = Annotated[tuple[str, ...], REPEATED]
