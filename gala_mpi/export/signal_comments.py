"""The names, units and period of a run in the C header and the Fortran module. Local."""

from __future__ import annotations

import re

from gala_mpi.control.stages import Stages

# What would end or nest a comment of C, also under Fortran's preprocessor, or begin a trigraph.
SPECIAL_PAIR = re.compile(r"(?<=\*)(?=/)|(?<=/)(?=\*)|(?<=\?)(?=\?)")


def signal_fields(prefix: str, stages: Stages, period_s: float | None) -> dict[str, str]:
    """The fields `c_signals` and `fortran_signals` of the templates; empty if the run has neither names nor period."""
    # The closing quote keeps a backslash from joining two lines.
    named = [
        (array, index, f'"{SPECIAL_PAIR.sub(" ", signal.label)}"')
        for array, signals in (("observation", stages.measured.signals), ("action", stages.applied.signals))
        for index, signal in enumerate(signals)
    ]
    c_lines = [f"/* {array}[{index}]: {label} */" for array, index, label in named]
    fortran_lines = [f"  ! {array}({index + 1}): {label}" for array, index, label in named]
    if period_s is not None:
        advice = f"Call {prefix}_ramp" if stages.ramp else "Hold the action"
        meaning = f"The seconds from one call to the next. {advice} in between."
        constant = f"{prefix.upper()}_PERIOD_S"
        c_lines.append(f"/* {meaning} */")
        c_lines.append(f"#define {constant} {period_s!r}")
        fortran_lines.append(f"  ! {meaning}")
        fortran_lines.append(f"  real(c_double), parameter, public :: {constant} = {period_s!r}_c_double")
    return {
        "c_signals": "".join(f"\n{line}" for line in c_lines),
        "fortran_signals": "".join(f"\n{line}" for line in fortran_lines),
    }
