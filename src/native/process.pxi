# The bindings of watch.h and touch.h. All keep the GIL, which guards the start of their threads.

from cpython.exc cimport PyErr_SetFromErrno
from libc.limits cimport INT_MAX
from libc.math cimport ceil

cdef extern from "watch.h":
    enum: WATCH_TICKS_PER_SECOND
    long long ticks_until_now()
    int c_watch "watch"(int ticks, const char *message, int code)
    int c_guard_exit "guard_exit"(bint on)
    void c_end_within "end_within"(unsigned seconds)
    void c_exit_rank "exit_rank"(int code)
    int c_keep_handler "keep_handler"(int signal)
    int c_restore_handler "restore_handler"(int signal)
    uintptr_t c_handler_of "handler_of"(int signal)

cdef extern from "touch.h":
    enum: TOUCH_PATH_BYTES
    int c_touch_if_late "touch_if_late"(const char *path)

cdef str NO_THREAD = "no thread can be started"


def watch(double seconds, str message not None, exit_code=-1):
    """End the process after `seconds` unless this is called again, even if another thread holds the GIL.

    Args:
        seconds: The time from now, rounded up to quarters, or 0 to stop watching. It does not run while the process is
            stopped.
        message: What is written to stderr first. It is cut after 255 bytes.
        exit_code: From 0 to 255, or -1 for SIGABRT, whose handler may print stacks.
    """
    cdef int code = integer(exit_code, "exit_code", -1, 255)
    if not 0 <= seconds <= 1e7:
        raise ValueError("seconds: expected a number from 0 to 10 million")
    cdef bytes text = message.encode("utf-8", "backslashreplace")
    if c_watch(<int>ceil(seconds * WATCH_TICKS_PER_SECOND), text, code) < 0:
        raise RuntimeError(NO_THREAD)


def running_s():
    """Return the seconds since the first call, in quarters, without those for which the process was stopped."""
    cdef long long ticks = ticks_until_now()
    if ticks < 0:
        raise RuntimeError(NO_THREAD)
    return <double>ticks / <double>WATCH_TICKS_PER_SECOND


def guard_exit(bint on, /):
    """While on, make an exit from within C an error with exit code 1.

    Its stack is printed if `faulthandler.register(signal.SIGRTMAX)` was called.
    """
    if c_guard_exit(on) < 0:
        raise RuntimeError("no function can be registered for the end of the process")


def handler_of(signal, /):
    """Return the address of the C function that handles a signal, or 0 if there is none."""
    return c_handler_of(integer(signal, "signal", 0, INT_MAX))


def keep_handler(signal, /):
    """Note what a signal does now, for `restore_handler`. Raises OSError if there is no such signal."""
    if c_keep_handler(integer(signal, "signal", 0, INT_MAX)) < 0:
        PyErr_SetFromErrno(OSError)


def restore_handler(signal, /):
    """Let a signal do what it did at `keep_handler`. Raises OSError if there is no such signal."""
    if c_restore_handler(integer(signal, "signal", 0, INT_MAX)) < 0:
        PyErr_SetFromErrno(OSError)


def end_within(seconds, /):
    """End the process by SIGALRM unless it has ended within `seconds`, whatever its threads wait in."""
    c_end_within(integer(seconds, "seconds", 1, 1_000_000_000))


def exit_rank(code, /):
    """End a rank without MPI_Finalize, so that its launcher notices. No Python thread runs meanwhile."""
    c_exit_rank(integer(code, "code", 0, 255))


def touch_if_late(bytes path not None, /):
    """Unless this is called again within one to two seconds, touch a file every second until it is.

    A thread without Python does so, for one file of a process; b"" touches none. It follows no link, and ignores
    errors.
    """
    if len(path) >= TOUCH_PATH_BYTES or b"\0" in path:
        raise ValueError(f"path: expected fewer than {<int>TOUCH_PATH_BYTES} bytes, none of them zero")
    if c_touch_if_late(path) < 0:
        raise RuntimeError(NO_THREAD)
