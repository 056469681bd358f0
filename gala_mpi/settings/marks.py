"""Annotations that say how a setting is given. A function in `Annotated[str, ...]` lists its choices at run time."""

from typing import Annotated, TypeVar

T = TypeVar("T")
POSITIONAL, REPEATED, STORED = "positional", "repeated", "stored"
Positional = Annotated[T, POSITIONAL]
# An attribute of a stored policy, which has no flag or keyword.
Stored = Annotated[T, STORED]
# Given again and again, one value each time.
Repeated = Annotated[tuple[str, ...], REPEATED]
