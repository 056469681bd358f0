"""python -I -S fork_client.py ADDRESS ARGS: have the server of forked.py run `python ARGS`, and end as that ends.

Every forked rank starts this program, so it avoids imports that take time, such as `socket` and `pathlib`.
The rank that UNFORKED_RANK names runs in this process, with a Python of its own.
"""
# ruff: noqa: PTH109, PTH123, PTH208

import _signal
import _socket
import marshal
import os
import stat
import struct
import sys

NUMBER = struct.Struct("q")
# With the fork's number, this names the process that has asked for it. Slurm overlooks a name that has a space.
FORK = "fork-"
# What launchers and users tell a program, of what can be caught.
PASSED_ON = [getattr(_signal, f"SIG{name}") for name in ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "CONT")]


def ask(address: str, args: list[str]) -> int:
    """Have a fork run ARGS; the status that it ends with, as os.wait gives it."""
    # The server may still be importing. Signals wait until there is a fork to pass them on to.
    blocked = _signal.pthread_sigmask(_signal.SIG_BLOCK, PASSED_ON)
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    connection.connect(address)
    inherited = list(filter(_is_inherited, map(int, os.listdir("/proc/self/fd"))))
    ignored = [number for number in PASSED_ON if _signal.getsignal(number) == _signal.SIG_IGN]
    request = {
        "args": args,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "cores": os.sched_getaffinity(0),
        "descriptors": inherited,
        "ignored": ignored,
    }
    rights = _socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack(f"{len(inherited)}i", *inherited)
    connection.sendmsg([marshal.dumps(request)], [rights])
    (pid,) = NUMBER.unpack(connection.recv(NUMBER.size))
    if "PMI_FD" in os.environ:
        # Hydra must see the output end when the fork ends it (`exit_rank` in src/native/watch.c).
        for fd in inherited:
            if stat.S_ISFIFO(os.fstat(fd).st_mode):
                os.close(fd)
    with open("/proc/self/comm", "w") as name:
        name.write(f"{FORK}{pid}")
    for number in set(PASSED_ON) - set(ignored):
        _signal.signal(number, lambda number, _: _pass_on(pid, number))
    _signal.pthread_sigmask(_signal.SIG_SETMASK, blocked)
    return int(*NUMBER.unpack(connection.recv(NUMBER.size)))


def _is_inherited(fd: int) -> bool:
    try:
        return os.get_inheritable(fd)
    except OSError:  # that by which the folder was read
        return False


def _pass_on(pid: int, number: int) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:  # its status is on its way
        return


def end_as(status: int) -> None:
    """End this process in the way that `status` says."""
    if os.WIFSIGNALED(status):
        if os.WTERMSIG(status) != _signal.SIGKILL:
            _signal.signal(os.WTERMSIG(status), _signal.SIG_DFL)
        os.kill(os.getpid(), os.WTERMSIG(status))
    os._exit(os.waitstatus_to_exitcode(status))


if __name__ == "__main__":
    if os.environ.get("UNFORKED_RANK", "") in map(os.environ.get, ("PMI_RANK", "OMPI_COMM_WORLD_RANK")):
        os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
    end_as(ask(sys.argv[1], sys.argv[2:]))
