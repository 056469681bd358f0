"""Annotations that say how a setting is given. A function in `Annotated[str, ...]` lists its choices at run time."""

from typing import Annotated, TypeVar

T = TypeVar("T")
POSITIONAL, REPEATED = "positional", "repeated"
Positional = Annotated[T, POSITIONAL]
# Given again and again, one value each time.
Repeated = Annotated[tuple[str, ...], REPEATED]
