"""Picks the lines of a solver's output that say why it has crashed.

A runtime prints the cause first, and then a stack trace; a launcher adds its own report after that.
"""

from __future__ import annotations

import bisect
import re
from collections.abc import Sequence

QUOTED_LINES = 4
# A report that more lines of text follow is of something that the solver has survived.
RECENT_LINES = 60
# Parallel programs and launchers put the rank before each line.
RANK = re.compile(r"^(\[[\w.:,-]+\](<\w+>)?:? ?|\d+: )")
# Of gfortran, OpenFOAM, the sanitizers, Open MPI, glibc and Intel Fortran.
FRAME = re.compile(
    r"#\d+ (0x|[?/]|.*::|\S+ (in|at) )|at \S+:\d+$|(in|at) (/|\?\?)\S*$"
    r"|\[ ?\d+\] \S|[./][^\s(]*\(\S*\) ?\[0x\w+\]$|\S+ [0-9A-F]{16} |Image PC Routine"
)
BOILERPLATE = re.compile(
    r"[-=*]{5,}$|\[stack trace\]|Backtrace for this error|Error termination|Could not print backtrace"
    r"|FOAM (parallel run )?(exiting|aborting)|\*\*\* End of error message"
    r"|= (BAD TERMINATION|PID \d+ RUNNING|EXIT CODE|CLEANING UP|YOU CAN IGNORE)"
)
# The first line of a report, with how many lines before and after it belong to the cause.
REPORTS = (
    (re.compile(r"FOAM FATAL (IO )?ERROR"), 0, 3),
    (re.compile(r"Fortran runtime error|Operating system error"), 1, 0),
    (re.compile(r"forrtl: (severe|error)"), 0, 0),
    (re.compile(r"terminate called|terminating (with|due to) uncaught"), 0, 1),
    (re.compile(r"Assertion .*failed|Assertion failed"), 0, 0),
    (re.compile(r"ERROR: \w+Sanitizer"), 0, 1),
    (re.compile(r"Fatal error in (P?MPI|internal)_\w+|\*\*\* An error occurred in MPI_"), 0, 3),
)
TRACEBACK = "Traceback (most recent call last):"
EXCEPTION = re.compile(r"(\w+\.)*(_?[A-Z]\w*|error)(: |$)")
# OpenFOAM names a signal only by its handler's frame.
SIGNAL_HANDLER = re.compile(r"Foam::sig(Fpe|Segv)::sigHandler")
NAMED_FRAME = re.compile(r"#\d+ (?!\?|0x|/|__restore_rt)")
FORTRAN_SOURCE = re.compile(r"at \S+\.[fF]\d*:\d+$")
# These say only how a program has ended. What it printed just before may say why.
ABORT = re.compile(
    r"Program received signal|Process received signal|^ERROR STOP|called MPI_Abort|MPI_ABORT was invoked"
    r"|APPLICATION TERMINATED|Primary job terminated|exited on signal|detected that one or more processes exited"
)


def cause_and_end(output: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the lines that give the cause of a crash, and the last lines of text after them. Either may be empty.

    `output` has printable lines with single spaces. A runtime prints the cause first, and then a stack trace. A
    launcher adds its own report after that.
    """
    lines = _recent([line for line in output if _bare(line) and not BOILERPLATE.match(_bare(line))])
    cause = _report(lines) or _abort(lines)
    following = _texts(lines, range(cause[-1] + 1 if cause else 0, len(lines)))
    # What a launcher says after an abort is the same for every cause.
    aborted = any(ABORT.search(_bare(line)) for line in lines[cause[0] :]) if cause else False
    end = [] if aborted else following[-(1 if cause else QUOTED_LINES) :]
    return [lines[index] for index in cause], [lines[index] for index in end]


def _recent(lines: list[str]) -> list[str]:
    """Return the last lines, with the whole of a traceback that ends among them."""
    first = 0
    if len(texts := _texts(lines, range(len(lines)))) > RECENT_LINES:
        first = texts[-RECENT_LINES]
    tracebacks = [index for index in range(first) if _bare(lines[index]) == TRACEBACK]
    if tracebacks and _exception_after(lines, tracebacks[-1]) >= first:
        first = tracebacks[-1]
    return lines[first:]


def _bare(line: str) -> str:
    return RANK.sub("", line)


def _texts(lines: Sequence[str], indices: range) -> list[int]:
    return [index for index in indices if not FRAME.match(_bare(lines[index]))]


def _report(lines: Sequence[str]) -> list[int]:
    """Return the indices of the lines that give the cause in the last report of a runtime."""
    texts = _texts(lines, range(len(lines)))
    for index in reversed(range(len(lines))):
        earlier = texts[: bisect.bisect_left(texts, index)]
        later = range(index + 1, len(lines))
        if SIGNAL_HANDLER.search(lines[index]):
            place = [one for one in later if NAMED_FRAME.match(_bare(lines[one]))]
            return [*earlier[-2:], index, *place[:1]]
        if _bare(lines[index]) == TRACEBACK:
            exception = _exception_after(lines, index)
            places = [one for one in range(index, exception) if _bare(lines[one]).startswith('File "')]
            return [*places[-1:], exception]
        for pattern, before, after in REPORTS:
            if pattern.search(lines[index]):
                return [*earlier[max(len(earlier) - before, 0) :], index, *_texts(lines, later)[:after]]
    return []


def _exception_after(lines: Sequence[str], traceback: int) -> int:
    """Return the index of the line that ends a traceback of Python."""
    named = (one for one in range(traceback + 1, len(lines)) if EXCEPTION.match(_bare(lines[one])))
    return next(named, len(lines) - 1)


def _abort(lines: Sequence[str]) -> list[int]:
    """Return the indices of the first line about an abort or a signal, of the text before it, and of the
    source's line.
    """
    for index, line in enumerate(lines):
        if ABORT.search(_bare(line)):
            place = [one for one in range(index, len(lines)) if FORTRAN_SOURCE.match(lines[one])]
            return [*_texts(lines, range(index))[-2:], index, *place[:1]]
    return []
