"""The exit codes of `gala-mpi`."""

from __future__ import annotations

EXIT_OK = 0  # the budget or the time limit is reached; the doctor has found nothing that fails
EXIT_ERROR = 1  # an error, with its traceback; the doctor has found what fails
EXIT_CONFIG = 2  # a setting that cannot be used; nothing was written
EXIT_LOST = 3  # as 0, but ranks were lost on the way
EXIT_DIVERGED = 4  # as 0, but ranks ended as their parameters were not finite
EXIT_UNWRITTEN = 5  # as 0 or 75, but not all could be written
EXIT_HELD = 6  # another start of the run is still running; nothing was written
EXIT_STOPPED = 75  # stopped by a signal, or because another start took over; --resume continues the run


def code_of_run(*, failed: bool, stopped: bool, lost: bool, diverged: bool, unwritten: bool) -> int:
    """Return the exit code of a run that has ended.

    Args:
        failed: A rank raised an error.
        stopped: A signal or another start of the run ended it early.
        lost: Ranks were lost.
        diverged: Ranks ended because their parameters were not finite.
        unwritten: Some metrics or checkpoints could not be written.
    """
    if failed:
        return EXIT_ERROR
    if stopped:
        # A job script that resumed such a run would lose the same data again and again.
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
"""The state of a run that has this exit code, in words."""

AT_TIME_LIMIT = {
    EXIT_OK: "time limit reached",
    EXIT_LOST: "time limit reached, and ranks were lost on the way",
    EXIT_DIVERGED: "time limit reached, and ranks diverged",
}
"""What replaces `MEANING` for a run that its time limit has ended before its budget was spent."""
