"""Recognises the OpenFOAM Foundation's versions and their cases, and refuses them with a ValueError.

They run function objects at the start time, may ignore those of the controlDict, and lack `runTimeControl`. So their
solvers cannot be held at a period's end as OpenCFD's are.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from gala_mpi.plants.openfoam.foam_file import Dictionary, word

# As in "Using: OpenFOAM-11 (see https://openfoam.org)". OpenCFD's programs name openfoam.com there.
FOUNDATION = re.compile(r"^Using: (\S+) .*openfoam\.org", re.I | re.M)
FOUNDATION_SOLVERS = ("foamRun", "foamMultiRun")
REMEDY = "task files need a version from openfoam.com, such as v2412, and a case for it"


def check_installation(help_text: str) -> None:
    """Refuse the installation one of whose programs has answered -help with this text."""
    if version := FOUNDATION.search(help_text):
        raise ValueError(f"{version[1]} on the path is a version of the OpenFOAM Foundation (openfoam.org); {REMEDY}")


def check_case(controls: Dictionary, command: Iterable[str] = ()) -> None:
    """Refuse a case with these entries in its controlDict, if it or the `command` is for the Foundation's solvers."""
    programs = [Path(part).name for part in command] or [word(controls, "application")]
    # From version 12 on, a case may name only the module that foamRun loads.
    names_module = programs == [""] and "solver" in controls
    if names_module or any(program in FOUNDATION_SOLVERS for program in programs):
        raise ValueError(f"the case is for foamRun, which only the OpenFOAM Foundation's versions have; {REMEDY}")
