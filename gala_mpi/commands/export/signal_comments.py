"""The names, units and period of a run in the C header and the Fortran module. Local."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence

from gala_mpi.envs.stages import Stages

# What would end or nest a comment of C, also under Fortran's preprocessor, or begin a trigraph.
SPECIAL_PAIR = re.compile(r"(?<=\*)(?=/)|(?<=/)(?=\*)|(?<=\?)(?=\?)")
COMMENT_WIDTH = 110


def signal_fields(prefix: str, stages: Stages, period_s: float | None, sampling: Sequence[str] = ()) -> dict[str, str]:
    """The fields `c_signals` and `fortran_signals` of the templates; empty if the run has neither names nor period.

    The notes on `sampling` replace the advice to hold the action.
    """
    # The closing quote keeps a backslash from joining two lines.
    named = [
        (array, index, f'"{SPECIAL_PAIR.sub(" ", signal.label)}"')
        for array, signals in (("observation", stages.measured.signals), ("action", stages.applied.signals))
        for index, signal in enumerate(signals)
    ]
    c_lines = [f"/* {array}[{index}]: {label} */" for array, index, label in named]
    fortran_lines = [f"  ! {array}({index + 1}): {label}" for array, index, label in named]
    if period_s is not None:
        meaning = _period_comment([f"call {prefix}_ramp in between"] if stages.ramp else sampling)
        constant = f"{prefix.upper()}_PERIOD_S"
        c_lines += [f"/* {line} */" for line in meaning]
        c_lines.append(f"#define {constant} {period_s!r}")
        fortran_lines += [f"  ! {line}" for line in meaning]
        fortran_lines.append(f"  real(c_double), parameter, public :: {constant} = {period_s!r}_c_double")
    return {
        "c_signals": "".join(f"\n{line}" for line in c_lines),
        "fortran_signals": "".join(f"\n{line}" for line in fortran_lines),
    }


def _period_comment(sampling: Sequence[str]) -> list[str]:
    advice = [f"{note[0].upper()}{note[1:]}." for note in sampling] or ["Hold the action in between."]
    text = " ".join(["The seconds from one call to the next.", *advice])
    # At a line's end, a backslash would join the next one.
    return textwrap.wrap(SPECIAL_PAIR.sub(" ", text).replace("\\", " "), COMMENT_WIDTH)
