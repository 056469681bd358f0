"""The jobs that make planned runs, and the version that their results carry."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zlib
from importlib import resources
from itertools import groupby
from pathlib import Path

from harness.host import launcher
from harness.launch import ROOT, for_any_launcher

from gala_mpi import __version__
from suite.raw_files import append
from suite.results import Run
from suite.tasks import SOLVERS, TASKS_AND_PROBES

RUN_WITHIN_S = 3600


def our_version(algorithm: str = "ppo") -> str:
    """With a checksum of the default preset, so that a retuned one does not inherit results."""
    preset = tomllib.loads((resources.files("gala_mpi") / f"settings/presets/{algorithm}.toml").read_text())
    return f"{__version__}, preset {zlib.crc32(json.dumps(preset, sort_keys=True).encode()):08x}"


def build(name: str, folder: Path) -> None:
    """Compile a Fortran example. CMake takes further flags from FFLAGS. Raises ValueError."""
    cmake = shutil.which("cmake", path=Path(sys.executable).parent) or "cmake"
    library = f"-DGalaSolver_DIR={resources.files('gala_mpi') / 'solver'}"
    # The serial programs need no MPI, and a system's may lack its headers.
    source = ["-S", str(ROOT / "examples" / SOLVERS[name]), library, "-DCMAKE_DISABLE_FIND_PACKAGE_MPI=ON"]
    source.append("-Wno-unused-cli")
    try:
        for words in ([*source, "-B", str(folder / name)], ["--build", str(folder / name), "--target", name]):
            subprocess.run([cmake, *words], check=True, stdout=subprocess.DEVNULL, timeout=600)
    except (OSError, subprocess.SubprocessError):
        raise ValueError(f"cannot build {name}; install CMake and gfortran, or leave it out of --tasks") from None


def run_module(words: list[str], ranks: int, timeout_s: float) -> int:
    """Run a module of benchmarks/learning with its arguments on so many ranks; returns the exit code."""
    command = [sys.executable, "-m", *words]
    if ranks > 1:
        command[:1] = launcher(), "-n", str(ranks), sys.executable, "-m", "mpi4py"
    variables = for_any_launcher()
    paths = [str(ROOT / "benchmarks" / "learning"), str(ROOT / "benchmarks"), os.environ.get("PYTHONPATH")]
    variables |= {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "OMP_NUM_THREADS": "1"}
    # -P: a checkout in the working directory must not hide the installed package.
    command.insert(command.index(sys.executable) + 1, "-P")
    return subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, timeout=timeout_s, check=False).returncode


def launch(runs: list[Run], folder: Path, out: Path) -> int:
    """Make runs of the same size in one job; returns its exit code."""
    (folder / "plan.jsonl").write_text("")
    for run in runs:
        append(folder / "plan.jsonl", run)
    timeout_s = RUN_WITHIN_S * len(runs) * max(runs[0].budget_factor, 1)
    return run_module(["suite.trainers", str(folder), str(out.resolve())], runs[0].ranks, timeout_s)


def make_runs(runs: list[Run], out: Path) -> int:
    """Make the runs in their order and append their results; returns an exit code. Raises ValueError and OSError."""
    if runs:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.touch()
    with tempfile.TemporaryDirectory(prefix="suite-") as scratch:
        for name in SOLVERS.keys() & {TASKS_AND_PROBES[run.task].env for run in runs}:
            build(name, Path(scratch))
        for _, job in groupby(runs, lambda run: run.ranks):
            if code := launch(list(job), Path(scratch), out):
                return code
    return 0
