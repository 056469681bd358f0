"""Waits end, and the watchdog ends a process that is stuck, wherever it is; time for which it was stopped is none."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from gala_mpi.mpi import waiting

PROGRAM = """
import ctypes, sys, time
from gala_mpi.mpi import waiting
waiting.LOCKED_FOR_S = 1.0
watchdog = waiting.Watchdog("[0/1]")
with watchdog.limit(1.0, "stuck"):
    {}
print("went on")
"""
# The last one is as HDF5 on a file system that does not answer: no other thread of Python runs meanwhile.
STUCK = {
    "in Python": "time.sleep(60)",
    "in C": "ctypes.CDLL(None).usleep(60_000_000)",
    "in C, with the interpreter's lock": "ctypes.PyDLL(None).usleep(60_000_000)",
}


@pytest.mark.parametrize("where", STUCK)
def test_a_process_that_is_stuck_ends_with_its_stack(where: str) -> None:
    program = PROGRAM.format(STUCK[where])
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert done.stdout == "" and "<module>" in done.stderr, done.stderr
    if where.endswith("lock"):
        assert done.returncode == -signal.SIGABRT
        assert "[0/1] error: stuck; every thread waits for a library that holds the GIL" in done.stderr
    else:
        assert done.returncode == 1 and "[0/1] error: stuck; every thread's stack trace:" in done.stderr


@pytest.mark.extended
def test_a_process_that_was_stopped_for_longer_than_a_limit_goes_on() -> None:
    """As a job that a scheduler suspends."""
    program = PROGRAM.format("import signal; signal.raise_signal(signal.SIGSTOP); time.sleep(1)")
    process = subprocess.Popen(
        [sys.executable, "-c", program.replace("limit(1.0", "limit(5.0")], stdout=subprocess.PIPE, text=True
    )
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
    time.sleep(9)
    process.send_signal(signal.SIGCONT)
    assert process.communicate(timeout=120)[0] == "went on\n" and process.returncode == 0


def test_what_ends_in_time_goes_on() -> None:
    # Also where the interpreter's lock is held, later and without a limit.
    program = PROGRAM.format("pass") + "ctypes.PyDLL(None).usleep(4_000_000); print('and on')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert (done.returncode, done.stdout) == (0, "went on\nand on\n"), done.stderr


NESTED = """
import ctypes, time
from gala_mpi.mpi import waiting
waiting.LOCKED_FOR_S = 1.0
watchdog = waiting.Watchdog("[0/1]")
for _ in range(2):
    with watchdog.limit({}, "outer"):
        with watchdog.limit({}, "inner"):
            {}
        {}
print("went on")
"""
LOCK = "ctypes.PyDLL(None).usleep(60_000_000)"


@pytest.mark.extended
@pytest.mark.parametrize("stuck", ["time.sleep(60)", LOCK], ids=["waits", "holds the lock"])
@pytest.mark.parametrize(
    ("limits", "where", "said"),
    [((2, 1000), "inside", "outer"), ((1000, 2), "inside", "inner"), ((2, 1000), "after", "outer")],
)
def test_of_limits_within_each_other_the_nearest_ends_the_process(
    limits: tuple[int, int], where: str, said: str, stuck: str
) -> None:
    """Also the outer one's, once the inner one has ended."""
    inside, after = (stuck, "pass") if where == "inside" else ("pass", stuck)
    program = NESTED.format(*limits, inside, after)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == (-signal.SIGABRT if stuck == LOCK else 1), done.stderr
    assert f"[0/1] error: {said}; every thread" in done.stderr and done.stdout == ""


def test_a_slow_write_does_not_count_against_the_limit_around_it() -> None:
    write = "with watchdog.excusing(600, 'write'): time.sleep(3)"
    program = "import time; from gala_mpi.mpi.waiting import Watchdog\nwatchdog = Watchdog('')\n"
    program += f"with watchdog.limit(2, 'step'):\n    {write}\n    print('written', flush=True); time.sleep(600)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert (done.returncode, done.stdout) == (1, "written\n") and "error: step;" in done.stderr


def test_after_limits_within_each_other_none_is_left() -> None:
    program = (
        NESTED.format(1, 2, "pass", "pass") + "time.sleep(3)\nctypes.PyDLL(None).usleep(3_000_000)\nprint('and on')\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200, check=False)
    assert (done.returncode, done.stdout) == (0, "went on\nand on\n"), done.stderr


@pytest.mark.parametrize(
    ("pause_s", "comes_at", "timeout_s", "looks"),
    [
        # However long the process was stopped, what is under way has time to come.
        (1e6, 3, 10.0, 3),
        (1e6, None, 10.0, 4),
        (3.0, None, 10.0, 4),
        (1.0, None, 10.0, 10),
        (1.0, None, 0.0, 1),
        (1e6, 50, float("inf"), 50),
    ],
)
def test_a_pause_between_two_looks_counts_for_a_part_of_the_time(
    pause_s: float, comes_at: int | None, timeout_s: float, looks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    looked_at_s = [100.0]
    clock = SimpleNamespace(monotonic=lambda: looked_at_s[-1], sleep=lambda _: None)
    monkeypatch.setattr(waiting, "time", clock)

    def done() -> bool:
        looked_at_s.append(looked_at_s[-1] + pause_s)
        return len(looked_at_s) - 1 == comes_at

    assert waiting.wait_until(done, timeout_s) == (comes_at is not None)
    assert len(looked_at_s) - 1 == looks
