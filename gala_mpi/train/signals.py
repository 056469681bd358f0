"""Signals: the first asks for the end of the run at the next update, another one ends the process at once.

Its files are whole at any time. Local.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import contextlib
import ctypes
import logging
import os
import select
import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from gala_mpi import _native, output

# Launchers may send the same signal twice.
TWICE_WITHIN_S = 1.0
# Whoever has pressed Ctrl-C learns after so long that it was heard.
ACKNOWLEDGE_AFTER_S = 3.0
ACKNOWLEDGEMENT = "gala-mpi: stopping after the start or the step under way; press Ctrl-C again to quit at once"
# More than any C library's struct sigaction.
SIGACTION_BYTES = 512
log = logging.getLogger(__name__)


@dataclass
class StopRequest:
    """Set from a signal handler, or from another thread, to end the run at the next update."""

    reason: str | None = None

    def __call__(self, reason: str) -> None:
        self.reason = self.reason or reason


@contextlib.contextmanager
def heard_by(stop: StopRequest, *, interactive: bool = False, speaks: bool = True) -> Iterator[None]:
    """SIGINT, SIGTERM, SIGHUP and SIGUSR1 ask for the end; another one ends the process, whose files are whole.

    SIGHUP and SIGUSR1 do so unless they are ignored. If `interactive`, a second SIGINT raises KeyboardInterrupt
    instead. If the process `speaks` for its job, it says so when the end after a SIGINT is slow to come. Only the main
    thread can hear signals: in another, this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    numbers = [signal.SIGINT, signal.SIGTERM]
    # Ignored by nohup, so that a run outlives its terminal; and by jobs/outlive.sh: MPICH's launcher tells survivors of
    # another's death by it.
    numbers += [n for n in (signal.SIGHUP, signal.SIGUSR1) if signal.getsignal(n) != signal.SIG_IGN]
    heard, told = os.pipe()
    os.set_blocking(told, False)

    def listen() -> None:
        # Python runs a handler between two steps of its own: not while the main thread waits within a library.
        asked = False
        while found := os.read(heard, 64):
            numbers_found = set(found) & set(numbers)
            if asked and (fatal := numbers_found - ({signal.SIGINT} if interactive else set())):
                _native.exit_rank(128 + min(fatal))
            if numbers_found:
                asked = True
                stop(signal.Signals(min(numbers_found)).name)
                # What has poll then belongs to the first, however late this thread is.
                time.sleep(TWICE_WITHIN_S)
                os.set_blocking(heard, False)
                with contextlib.suppress(BlockingIOError):
                    os.read(heard, 4096)
                os.set_blocking(heard, True)
                if speaks and signal.SIGINT in numbers_found and not _is_readable(heard, ACKNOWLEDGE_AFTER_S):
                    output.complain(ACKNOWLEDGEMENT)
        os.close(heard)

    heard_at_s: list[float] = []

    def handle(number: int, frame: object) -> None:
        stop(signal.Signals(number).name)
        heard_at_s.append(time.monotonic())
        if interactive and number == signal.SIGINT and heard_at_s[-1] - heard_at_s[0] > TWICE_WITHIN_S:
            raise KeyboardInterrupt

    # Python knows nothing of handlers that C libraries have set, MPI's among them.
    sigaction = ctypes.CDLL(None).sigaction
    in_c = {number: ctypes.create_string_buffer(SIGACTION_BYTES) for number in numbers}
    for number, action in in_c.items():
        sigaction(number, None, action)
    fd_before = signal.set_wakeup_fd(told, warn_on_full_buffer=False)
    listener = threading.Thread(target=listen, name="signals", daemon=True)
    listener.start()
    before = {number: signal.signal(number, handle) for number in numbers}
    for number in numbers:
        _keep(number)
    _told[:] = [told]
    try:
        yield
    finally:
        _ours.clear()
        _told.clear()
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
            sigaction(number, in_c[number], None)
        signal.set_wakeup_fd(fd_before)
        os.close(told)
        listener.join(0.05)


def _is_readable(fd: int, within_s: float) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(1000 * within_s))


def settle() -> None:
    """Hear signals again after MPI has begun, whose libraries put handlers of their own. Main thread only.

    UCX, under both MPICH and Open MPI, takes SIGHUP to print what it is about, and passes it on to nobody. MPICH's own
    handler of SIGUSR1, by which it learns of a rank's death, calls the one that was there before: it stays.
    """
    if signal.SIGUSR1 in _ours:
        _keep(signal.SIGUSR1)
    _take_back()


def hear_again() -> None:
    """Hear signals again where an environment has put handlers of its own, with a warning for the first time.

    Those with a window or an event loop do that. Cheap enough for every update. Main thread only.
    """
    if (taken := _take_back()) and not _warned:
        _warned.append(True)
        log.warning(
            "the environment has taken %s, which gala-mpi needs to exit cleanly: handlers restored", ", ".join(taken)
        )


def _take_back() -> list[str]:
    """Put back what `heard_by` listens with, where other code has replaced it; the names of these signals."""
    taken = [number for number, handler in _ours.items() if _handler(number) != handler]
    for number in taken:
        signal.signal(number, _ours[number][0])
        # With all that C knows of it: another library's handler that calls ours, say.
        _native.restore_handler(number)
    if _told:
        signal.set_wakeup_fd(_told[0], warn_on_full_buffer=False)
    return [signal.Signals(number).name for number in taken]


def _handler(number: int) -> tuple[Any, int]:
    """What a signal does: the function of Python, and the one in C that calls it, which a library may replace."""
    # signal.getsignal formats and catches an error for each function, which takes some microseconds.
    return _signal.getsignal(number), _native.handler_of(number)


def _keep(number: int) -> None:
    _ours[number] = _handler(number)
    _native.keep_handler(number)


_ours: dict[int, tuple[Any, int]] = {}
_told: list[int] = []
_warned: list[bool] = []


def _forget() -> None:
    """In a child of fork, such as a simulator in a process of its own: its signals are not the parent's."""
    if _ours:
        signal.set_wakeup_fd(-1)
        for number in _ours:
            signal.signal(number, signal.SIG_DFL)


os.register_at_fork(after_in_child=_forget)
