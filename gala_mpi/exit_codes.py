"""What the exit code of `gala-mpi` says."""

from __future__ import annotations

EXIT_OK = 0  # the budget or the time limit is reached; the doctor has found nothing that fails
EXIT_ERROR = 1  # an error, with its traceback; the doctor has found what fails
EXIT_CONFIG = 2  # a setting that cannot be used; nothing was written
EXIT_LOST = 3  # as 0, but ranks were lost on the way
EXIT_DIVERGED = 4  # as 0, but ranks ended as their parameters were not finite
EXIT_UNWRITTEN = 5  # as 0 or 75, but not all could be written
EXIT_HELD = 6  # the run still goes on, by another start; nothing was written
EXIT_STOPPED = 75  # stopped by a signal, or as another start goes on with the run: --resume goes on


def code_of_run(*, failed: bool, stopped: bool, lost: bool, diverged: bool, unwritten: bool) -> int:
    """The exit code of a run by what has become of it."""
    if failed:
        return EXIT_ERROR
    if stopped:
        # Whoever goes on by itself with what was stopped would lose the same again and again.
        return EXIT_UNWRITTEN if unwritten else EXIT_STOPPED
    if lost:
        return EXIT_LOST
    if diverged:
        return EXIT_DIVERGED
    return EXIT_UNWRITTEN if unwritten else EXIT_OK


MEANING = {
    EXIT_OK: "finished",
    EXIT_ERROR: "ended by an error",
    EXIT_LOST: "finished, but ranks were lost on the way",
    EXIT_DIVERGED: "finished, but ranks diverged",
    EXIT_UNWRITTEN: "ended, and could not write all",
    EXIT_STOPPED: "stopped by a signal",
    EXIT_HELD: "goes on",
}
"""How a run that has this code stands."""

AT_TIME_LIMIT = {
    EXIT_OK: "time limit reached",
    EXIT_LOST: "time limit reached, and ranks were lost on the way",
    EXIT_DIVERGED: "time limit reached, and ranks diverged",
}
"""What replaces `MEANING` for a run that its time limit has ended before its budget was spent."""
