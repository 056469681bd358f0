"""The reaper: a small process that outlives a rank or worker, to end its programs and remove its temporary folders.

A process has at most one, in a session of its own, which a launcher's SIGKILL for the rank's group does not reach. It
acts only when the process has ended, as a later call of `train` may still use a server that a simulator has started.
Programs of callbacks have no mark, so they stay if the simulators were closed cleanly.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from gala_mpi.envs.instance import temporary_root
from gala_mpi.envs.workers import descendants
from gala_mpi.envs.workers.descendants import (
    CLOSED,
    MADE,
    OPENED,
    OWNERS_VARIABLE,
    REMOVED,
    Processes,
    marked,
    running,
    start_time,
)

# Launchers and terminals send these to all processes: the rank alone ends a run cleanly, and its children with it.
HEARD = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
log = logging.getLogger(__name__)


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Block the HEARD signals, so that a child that is started meanwhile begins with them blocked."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, HEARD)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def start_detached(command: Sequence[str], env: Mapping[str, str] | None = None) -> tuple[int, int]:
    """Start a process in a session of its own, and return its id and the pipe to its input. Raises OSError.

    A launcher's kill does not reach it. Its input ends when the pipe is closed, or this process ends in any way.
    """
    read_end, write_end = os.pipe()
    try:
        with signals_blocked():
            # It must not inherit our output, since a launcher waits until that is closed.
            process = subprocess.Popen(
                command,
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=env,
                start_new_session=True,
            )
    except OSError:
        os.close(write_end)
        raise
    finally:
        os.close(read_end)
    # It may outlive this process, which Popen would warn of.
    process.returncode = 0
    return process.pid, write_end


class Reaper:
    """The reaper of the process `pid`. Programs that start within `with reaper:` get its mark."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._mark = uuid.uuid4().hex
        self._inherited = os.environ.get(OWNERS_VARIABLE, "")
        self.owners = f"{self._inherited} {self._mark}".strip()
        """The value of the variable for this process's children."""
        self._since = start_time(pid) or 0
        self._pipe: int | None = None
        self._process: Processes = {}
        self._open_sets = 0
        self._folders = 0
        # Simulators may be made side by side, in threads.
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        os.environ[OWNERS_VARIABLE] = self.owners

    def __exit__(self, *error: object) -> None:
        # It is not removed: that would move other variables under a thread that reads them.
        os.environ[OWNERS_VARIABLE] = self._inherited

    def open(self) -> None:
        """Call this before a set of simulators is made. It starts the reaper if need be."""
        with self._lock:
            self._open_sets += 1
            self._ensure_started()
            self._send(OPENED, *(b"%d" % pid for pid in descendants.descendants(self._pid)))

    def close(self) -> None:
        """Call this after that set has been closed. It ends the reaper if that has nothing left to do."""
        with self._lock:
            self._open_sets -= 1
            self._send(CLOSED)
            self._end_if_idle()

    @contextlib.contextmanager
    def removing(self, folder: Path) -> Iterator[None]:
        """Remove `folder` after the block, or after this process if that dies within it."""
        path = os.fsencode(folder.absolute())
        with self._lock:
            self._folders += 1
            self._ensure_started()
            self._send(MADE, path.hex().encode())
        try:
            yield
        finally:
            shutil.rmtree(os.fsdecode(path), ignore_errors=True)
            with self._lock:
                self._folders -= 1
                self._send(REMOVED, path.hex().encode())
                self._end_if_idle()

    def _ensure_started(self) -> None:
        try:
            if self._pipe is None:
                self._pipe = self._start()
        except OSError as error:
            log.warning("programs that simulators start may outlive this rank: no process can be started (%s)", error)

    def _end_if_idle(self) -> None:
        if self._open_sets or self._folders or os.getpid() != self._pid:
            return
        if self._pipe is not None and not marked(self._mark, self._since):
            for pid in running(self._process):
                os.kill(pid, signal.SIGKILL)
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)
            os.close(self._pipe)
            self._pipe = None
        if os.environ.get(OWNERS_VARIABLE) == "":
            del os.environ[OWNERS_VARIABLE]

    def _start(self) -> int:
        """Start the reaper, and return the pipe to it."""
        arguments = [str(self._pid), self._mark, str(self._since)]
        pid, pipe = start_detached([sys.executable, "-I", "-S", descendants.__file__, *arguments])
        self._process = {pid: start_time(pid) or 0}
        return pipe

    def _send(self, *words: bytes) -> None:
        # A child of fork has a copy of this object.
        if self._pipe is not None and os.getpid() == self._pid:
            # An environment may have killed all children of its process.
            with contextlib.suppress(BrokenPipeError):
                os.write(self._pipe, b" ".join(words) + b"\n")


_reaper_of = functools.cache(Reaper)


def own_reaper() -> Reaper:
    """Return the reaper of this process."""
    return _reaper_of(os.getpid())


@contextlib.contextmanager
def private_folder() -> Iterator[Path]:
    """Make a temporary folder that only this user can enter. It is removed after the block, also after SIGKILL."""
    folder = temporary_root()
    with own_reaper().removing(folder):
        folder.mkdir(mode=0o700)
        yield folder
