"""What the child processes of a rank share: their environment, their signals, and their end with the rank. Local."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Sequence

# By these a program would take itself for a rank, should the user's code begin MPI in it.
LAUNCHERS = ("PMI", "OMPI_", "PRTE_", "HYD", "I_MPI_PMI", "SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS")
# Launchers and terminals send these to all processes: the rank alone ends a run in order, and its children with it.
HEARD = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
DIE_WITH_PARENT = 1


def child_environment() -> dict[str, str]:
    """The rank's variables without the launcher's, and one thread unless the user asks for more."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHERS)}
    return {"OMP_NUM_THREADS": "1"} | inherited


def start_python(program: str, fds: Sequence[int], killer_fd: int | None = None) -> subprocess.Popen[bytes]:
    """Run `program` with the arguments `fds`, this process's id and `sys.path`. It must call `follow_parent`.

    With the `killer_fd` of a GroupKiller it leads a process group. Raises OSError.
    """
    # The child takes the mask over, and hears these signals once it knows what to do.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
    try:
        return subprocess.Popen(
            [sys.executable, "-c", program, *map(str, fds), str(os.getpid()), *sys.path],
            pass_fds=fds if killer_fd is None else (*fds, killer_fd),
            start_new_session=killer_fd is not None,
            stdin=subprocess.DEVNULL,
            env=child_environment(),
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def follow_parent(parent: int) -> bool:
    """In such a child: leave signals to the rank, and die with it. False if it has died already."""
    # The leader of a group dies by its GroupKiller, whose pipe it must hold open until then.
    if os.getpgrp() != os.getpid():
        ctypes.CDLL(None).prctl(DIE_WITH_PARENT, signal.SIGKILL)
    if os.getppid() != parent:
        return False
    for number in HEARD:
        # Not ignored: programs that a simulator starts would ignore them too.
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, HEARD)
    return True
