"""Asks the machine's scheduler whether a job is still to begin."""

from __future__ import annotations

import getpass
import subprocess

ANSWER_WITHIN_S = 30.0


def has_queued_job() -> bool:
    """Return whether Slurm, PBS or LSF lists a waiting job of this user. One that does not answer may have one."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        return False
    commands = (
        ["squeue", "--noheader", "--user", user, "--states", "PENDING,CONFIGURING"],
        ["qselect", "-u", user, "-s", "QHW"],
        ["bjobs", "-u", user, "-p"],
    )
    return any(map(_lists_a_job, commands))


def _lists_a_job(command: list[str]) -> bool:
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=ANSWER_WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired:
        return True
    except OSError:
        return False
    # A job has a number, which a line such as "No pending job found" has not.
    return any(character.isdigit() for character in done.stdout.decode(errors="replace"))
