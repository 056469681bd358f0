"""Versions of a run folder's formats, for writers and readers. Standard library only: the analysis imports it."""

from __future__ import annotations

# Of run.json, and of the layout of the folder.
RUN_FORMAT = 1
LEASE_FORMAT = 1
TRANSITIONS = "transitions"


class NewerFormatError(ValueError):
    """A file that a later version of gala-mpi wrote. It is intact, so readers must not skip or replace it."""


def check_format(found: object, supported: int) -> int:
    """A file's format version. Raises NewerFormatError if it is above `supported`, ValueError if it is no version."""
    if type(found) is not int or not 1 <= found < 2**63:
        raise ValueError("its format version is not a positive integer")
    if found > supported:
        raise NewerFormatError(
            f"it was written by a newer gala-mpi (format {found}; this version reads up to {supported}); "
            "upgrade gala-mpi"
        )
    return found
