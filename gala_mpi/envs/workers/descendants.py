"""Finds and kills the programs that simulators have started, and removes their temporary folders.

Once its parent is dead, nothing in the tree of processes leads to a program, and `mpirun` or `setsid` take it out of
its process group too. So programs inherit a mark in a variable, and are noted while their parents live: either finds
them later. A program escapes only if it drops the variable, and is orphaned before it has been noted.

Run as a script, this file is the reaper of a rank or a worker. It must import nothing but the standard library.
"""

from __future__ import annotations

import contextlib
import io
import os
import select
import shutil
import signal
import sys
import time
from collections.abc import Collection, Iterable

# It holds the marks of all owners of a process, such as its rank and its worker.
OWNERS_VARIABLE = "GALA_MPI_OWNERS"
# A rank writes its reaper a line for each set of simulators. OPENED is followed by the ids of its earlier children.
OPENED = b"opened"
CLOSED = b"closed"
# It also writes a line when it makes a temporary folder, and when it has removed it. The path follows, in hex.
MADE = b"made"
REMOVED = b"removed"
NOTE_EVERY_S = 0.5
# Between SIGTERM and SIGKILL, for a launcher to end its ranks on other nodes.
GRACE_S = 1.0
# For the reaper of a killed worker to remove that worker's folders.
REMOVAL_S = 30.0
# A program may start another while it is being killed.
MOST_SWEEPS = 10
# Fields of /proc/PID/stat, counted after the program's name: proc_pid_stat(5).
STATE = 0
START_TIME = 19

Processes = dict[int, int]
"""Ids of processes, each with its start time: an id alone may be reused."""


def read_proc(pid: int, name: str) -> bytes:
    """Read a file of /proc/PID. It is empty if the process is gone, or is another user's."""
    try:
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:  # noqa: PTH123
            return file.readall()
    except OSError:
        return b""


def start_time(pid: int) -> int | None:
    """Return when a process began, in ticks since the boot, or None if it has ended."""
    fields = read_proc(pid, "stat").rpartition(b")")[2].split()
    return int(fields[START_TIME]) if fields and fields[STATE] != b"Z" else None


def private_bytes(pid: int) -> int:
    """Return the anonymous memory of a process, also what is swapped out, or 0 if it has ended."""
    lines = read_proc(pid, "status").splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith((b"RssAnon:", b"VmSwap:")))


def numbered(folder: str) -> list[int]:
    """Return the processes or threads that a folder of /proc lists."""
    try:
        return [int(name) for name in os.listdir(folder) if name.isdecimal()]  # noqa: PTH208
    except OSError:
        return []


def descendants(pid: int, spared: Collection[int] = ()) -> Processes:
    """Return the processes below `pid`, without its `spared` children and theirs."""
    processes: Processes = {}
    for thread in numbered(f"/proc/{pid}/task"):
        for child in map(int, read_proc(pid, f"task/{thread}/children").split()):
            if child not in spared and (started := start_time(child)) is not None:
                processes |= {child: started} | descendants(child)
    return processes


def running(processes: Processes) -> Processes:
    """Return those of the `processes` that have not ended."""
    return {pid: started for pid, started in processes.items() if start_time(pid) == started}


def marked(mark: str, since: int) -> Processes:
    """Return the processes with this mark, of which none began before the start time `since`."""
    prefix = f"{OWNERS_VARIABLE}=".encode()
    processes: Processes = {}
    for pid in numbered("/proc"):
        # Skip older processes: reading the variables of one that hangs in a file system would block.
        if (started := start_time(pid)) is not None and started >= since:
            variables = read_proc(pid, "environ").split(b"\0")
            if any(one.startswith(prefix) and mark.encode() in one for one in variables):
                processes[pid] = started
    return processes


def _is_reaper(pid: int) -> bool:
    return os.fsencode(__file__) in read_proc(pid, "cmdline").split(b"\0")


def _signal_each(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def send(number: signal.Signals, mark: str, since: int, noted: Processes) -> Processes:
    """Signal some processes and all below them, and return which these were. Reapers among them get no signal.

    Args:
        number: The signal.
        mark: Selects the processes that have it.
        since: A start time before which no process with the mark began.
        noted: Further processes, which may have dropped the mark.
    """
    processes = running(noted) | marked(mark, since)
    for pid in list(processes):
        processes |= descendants(pid)
    _signal_each((pid for pid in processes if not _is_reaper(pid)), number)
    return processes


def kill(mark: str, since: int, noted: Processes) -> None:
    """Send SIGKILL as `send` does, until no further process turns up, and wait briefly for their end.

    Reapers among them first get time to remove their folders. None may outlast the call, as a new worker would lose
    its folder to it.
    """
    for _ in range(MOST_SWEEPS):
        processes = send(signal.SIGKILL, mark, since, noted)
        if processes.keys() <= noted.keys():
            break
        noted = noted | processes
    reapers = {pid: started for pid, started in noted.items() if _is_reaper(pid)}
    _wait_for(reapers, REMOVAL_S)
    _signal_each(running(reapers), signal.SIGKILL)
    _wait_for(noted, GRACE_S)


def _wait_for(processes: Processes, limit_s: float) -> None:
    deadline_s = time.monotonic() + limit_s
    while running(processes) and time.monotonic() < deadline_s:
        time.sleep(GRACE_S / 200)


def _await_end(rank: int, folders: set[bytes]) -> Processes:
    """Wait until the rank is dead, and return the processes that it started while it had simulators.

    There are none if it closed all its simulators. `folders` then holds the temporary folders that it has left.
    """
    # Unbuffered, as `select` cannot see into a buffer.
    pipe = io.FileIO(sys.stdin.fileno())
    spared: set[int] = set()
    noted: Processes = {}
    open_sets = 0
    while True:
        if select.select([pipe], [], [], NOTE_EVERY_S)[0]:
            if not (line := pipe.readline()):
                return noted
            word, *arguments = line.split()
            if word in (MADE, REMOVED):
                (folders.add if word == MADE else folders.discard)(bytes.fromhex(arguments[0].decode()))
                continue
            if not open_sets:
                spared = {os.getpid(), *map(int, arguments)}
            open_sets += 1 if word == OPENED else -1
        # A child of fork may hold the pipe open.
        elif os.getppid() != rank:
            return noted
        noted = running(noted) | descendants(rank, spared) if open_sets else {}


def reap(rank: int, mark: str, since: int) -> None:
    """Wait for the death of the parent `rank`, end its simulators' programs, and remove their temporary folders."""
    folders: set[bytes] = set()
    left = send(signal.SIGTERM, mark, since, _await_end(rank, folders))
    if left:
        _wait_for(left, GRACE_S)
        kill(mark, since, left)
    for folder in folders:
        shutil.rmtree(os.fsdecode(folder), ignore_errors=True)


if __name__ == "__main__":
    reap(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
