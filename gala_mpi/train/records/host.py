"""What a rank's file says of the place where it ran, for whoever reads it long after.

Attributes of the root, each a number, a list of numbers or a line of text: so programs like h5dump show them as they
are. What is not known is left out. Of the environment's variables those named here are kept, and no others: there
may be secrets among them.
"""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import psutil
import torch

import gala_mpi
from gala_mpi.runs.private_values import Redactor
from gala_mpi.train.machine.libraries import launch

SLURM = (
    *("SLURM_JOB_ID", "SLURM_JOB_NAME", "SLURM_JOB_PARTITION", "SLURM_JOB_NUM_NODES", "SLURM_JOB_NODELIST"),
    *("SLURM_RESTART_COUNT", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"),
)
CGROUPS = Path("/sys/fs/cgroup")


def host(device: torch.device, environ: Mapping[str, str], redact: Redactor) -> dict[str, Any]:
    """Describe where a rank runs, as attributes of its metrics file. What is not known is left out.

    Each is a number, a list of numbers or a line of text, so that programs like h5dump show it as it is.

    Args:
        device: The device of the rank's policy.
        environ: Only Slurm's variables named here are kept from it, since others may hold secrets.
        redact: Removes private values from the command line.
    """
    attributes = {
        "cpu": _cpu(Path("/proc/cpuinfo")),
        "gpu": torch.cuda.get_device_name(device) if device.type == "cuda" else None,
        "cores": sorted(os.sched_getaffinity(0)),
        "memory_limit_bytes": memory_limit(Path("/proc/self/cgroup"), CGROUPS),
        "launcher": launch(environ).launcher or None,
        "command": redact.command(sys.argv),
        "commit": commit(Path(gala_mpi.__file__).parent.parent),
        **{name.lower(): environ.get(name) for name in SLURM},
    }
    # Arguments and names of jobs may be no text.
    return {
        name: value.encode(errors="replace").decode() if isinstance(value, str) else value
        for name, value in attributes.items()
        if value is not None
    }


def _cpu(cpuinfo: Path) -> str:
    """Return the name of the processor, or its architecture where the system has no name."""
    names = (line.partition(":")[2].strip() for line in _lines(cpuinfo) if line.startswith("model name"))
    return next(names, platform.machine())


def memory_limit(own: Path, cgroups: Path) -> int:
    """Return the bytes that this process and its cgroup may use: the host's memory, or less if a cgroup limits it.

    The file `own` lists the cgroups of the process, and the folder `cgroups` has their limits.
    """
    limits: list[int] = [psutil.virtual_memory().total]
    for line in _lines(own):
        _, kinds, path = line.split(":", 2)
        # Of the second version of groups, or of the first.
        root, name = (cgroups / "memory", "memory.limit_in_bytes") if kinds else (cgroups, "memory.max")
        if kinds in ("", "memory"):
            group = root / path.lstrip("/")
            # All groups above limit it too. A container may see a path of its host, which is not there.
            above = [group, *group.parents][: len(group.parts) - len(root.parts) + 1]
            limits += [int(limit) for folder in above for limit in _lines(folder / name) if limit.isdecimal()]
    return min(limits)


def commit(checkout: Path) -> str | None:
    """Read the commit of a git checkout without starting a process. Returns None if the folder is no checkout."""
    git = checkout / ".git"
    if pointer := _lines(git):
        # A work tree beside the first.
        git = checkout / pointer[0].removeprefix("gitdir: ")
    head = next(iter(_lines(git / "HEAD")), None)
    if head is None or not head.startswith("ref: "):
        return head
    name = head.removeprefix("ref: ")
    shared = git / next(iter(_lines(git / "commondir")), "")
    packed = [line.split()[0] for line in _lines(shared / "packed-refs") if line.endswith(f" {name}")]
    return next(iter([*_lines(shared / name), *packed]), None)


def _lines(path: Path) -> list[str]:
    """Read the lines of a small file, or none if it cannot be read."""
    try:
        return path.read_text("utf-8", "replace").splitlines()
    except OSError:
        return []
