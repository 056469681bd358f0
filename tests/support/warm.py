"""The analysis, run in processes that are forked from one which has imported its libraries already.

To import pandas and matplotlib takes a second of a core, far more than what a test has a command do. How it starts
is tested elsewhere, in an interpreter of its own.
"""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from multiprocessing import forkserver
from pathlib import Path

import pytest

from gala_analysis.__main__ import main

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["warm_server"])


def analyse(*args: str | Path, timeout_s: float = 480) -> subprocess.CompletedProcess[str]:
    """Run `gala-mpi-analysis ARGS`; what it said, and its exit code."""
    with pytest.MonkeyPatch.context() as patch:
        # Where the tests run there may be a notebook's.
        patch.setenv("MPLBACKEND", "Agg")
        # The server does not get the path of this process.
        patch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
        forkserver.ensure_running()
    command = ["gala-mpi-analysis", *map(str, args)]
    with tempfile.TemporaryDirectory() as folder:
        said = [Path(folder) / name for name in ("out", "err")]
        process = CONTEXT.Process(target=_run, args=(command, said))
        process.start()
        process.join(timeout_s)
        if process.exitcode is None:
            process.kill()
            pytest.fail(f"no end after {timeout_s:g} s: {command}")
        return subprocess.CompletedProcess(command, process.exitcode, *(path.read_text("utf-8") for path in said))


def _run(command: Sequence[str], said: Sequence[Path]) -> None:
    """In the new process: the command line, which ends as its SystemExit says."""
    assert "warm_server" in sys.modules, "the server could not import it"
    for descriptor, path in enumerate(said, 1):
        with path.open("wb") as file:
            os.dup2(file.fileno(), descriptor)
    sys.argv = list(command)
    main()
