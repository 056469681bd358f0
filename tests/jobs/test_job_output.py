"""The process that passes a job's output on to its log."""

import socket
import subprocess
from pathlib import Path

from conftest import ROOT

COPIER = "bash", "-c", 'source "$1"; copy_output 2> /dev/null', "bash", ROOT / "jobs" / "output.sh"


def test_a_write_ends_with_a_whole_line_and_nothing_is_lost():
    said = [b"a line of some length\n"] * 400 + [b"no whole line \xff\0"]
    # Such a socket keeps the writes apart.
    log, output = socket.socketpair(type=socket.SOCK_SEQPACKET)
    log.settimeout(60)
    with log, output, subprocess.Popen(COPIER, stdin=subprocess.PIPE, stdout=output, bufsize=0) as copier:
        output.close()
        for line in said:
            copier.stdin.write(line)
        copier.stdin.close()
        *earlier, last = iter(lambda: log.recv(2**17), b"")
    assert b"".join([*earlier, last]) == b"".join(said)
    assert all(piece.endswith(b"\n") for piece in earlier)


def test_what_a_full_disk_refuses_is_dropped_and_holds_nobody_up():
    with (
        Path("/dev/full").open("wb") as full,
        subprocess.Popen(COPIER, stdin=subprocess.PIPE, stdout=full) as copier,
    ):
        copier.stdin.write(b"more than a pipe holds\n" * 20_000)
        copier.stdin.close()
        assert copier.wait(60) == 0
