"""A pytest plugin: with --durations, where the CPU time went, and for how long the cores were idle.

A test is charged with what its pytest process and everything below it used meanwhile, forked ranks included. Daemons
such as Slurm's, and processes that outlive their parents, count for the machine's total only.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Generator
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from harness.launch import descendants, program_of

TICK_S = 1 / os.sysconf("SC_CLK_TCK")
TREE_S = pytest.StashKey[float]()
MACHINE_S = pytest.StashKey[tuple[float, float]]()


def tree_s() -> float:
    """The CPU time of this process and its descendants, running or reaped, and of the forks that they asked for."""
    pids = {os.getpid(), *descendants(os.getpid())}
    for pid in tuple(pids):
        with contextlib.suppress(OSError):
            if (fork := program_of(pid)) not in pids:
                pids |= {fork, *descendants(fork)}
    ticks = 0
    for pid in pids:
        with contextlib.suppress(OSError):
            # utime, stime, cutime and cstime of proc(5).
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:15]))
    return ticks * TICK_S


def machine_s() -> tuple[float, float]:
    """The busy and the idle time of all cores."""
    user, nice, system, idle, iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) * TICK_S, (idle + iowait) * TICK_S


def pytest_configure(config: pytest.Config) -> None:
    config.stash[MACHINE_S] = machine_s()


def pytest_collection_finish(session: pytest.Session) -> None:
    session.stash[TREE_S] = tree_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    report = yield
    if report.when == "teardown" and item.config.option.durations is not None:
        stash = item.session.stash
        before_s, stash[TREE_S] = stash[TREE_S], tree_s()
        report.cpu_s = max(stash[TREE_S] - before_s, 0.0)
    return report


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if config.option.durations is None:
        return
    functions: Counter[str] = Counter()
    files: Counter[str] = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if hasattr(report, "cpu_s"):
            functions[report.nodeid.partition("[")[0]] += report.cpu_s
            files[report.nodeid.partition("::")[0]] += report.cpu_s
    for title, seconds in (("test, all cases together", functions), ("file", files)):
        terminalreporter.write_sep("=", f"CPU seconds by {title}")
        for name, spent_s in seconds.most_common(config.option.durations or None):
            terminalreporter.write_line(f"{spent_s:8.1f} {name}")
    busy_s, idle_s = (now - before for now, before in zip(machine_s(), config.stash[MACHINE_S], strict=True))
    terminalreporter.write_line(
        f"CPU seconds: {files.total():.0f} in tests; on the whole machine {busy_s:.0f} busy and {idle_s:.0f} idle"
    )
