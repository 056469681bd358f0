"""The command line: which command, its help, and whether it runs under MPI."""

from __future__ import annotations

import importlib
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from gala_mpi import __version__, output
from gala_mpi.cli.job import refuse, refuse_once, speaks_for_launcher, under_mpi
from gala_mpi.errors import UsageError
from gala_mpi.exit_codes import EXIT_OK
from gala_mpi.train.signals import StopRequest, heard_by

if TYPE_CHECKING:
    from mpi4py import MPI

HELP_OF_ALL = """usage: gala-mpi [COMMAND] [OPTIONS]

commands, each with a --help that lists its settings:
  train      train a policy; the command may be left out
             mpirun -n 4 gala-mpi train --env ALE/Pong-v5 --out runs/pong
  inspect    draft a task file for an FMU or OpenFOAM case: gala-mpi inspect plant.fmu
  check      play a few steps of a simulator, and show its costs, ranges and faults
             gala-mpi check --env Pendulum-v1
  doctor     examine MPI, the nodes and the file system before a run
             mpirun -n 4 gala-mpi doctor
  status     show whether runs are active, or how they ended: gala-mpi status runs/pong
  watch      monitor a run live: curves, ranks and events: gala-mpi watch runs/pong
  report     write an HTML report: gala-mpi report runs/pong (gala-mpi-analysis has more)
  eval       measure a policy against baselines, plot an episode or record a video
             gala-mpi eval runs/pong --baseline random --video pong.mp4
  export     write a run's policy as C, an FMU, a Modelica block or ONNX
             gala-mpi export runs/pong --out policy.onnx
  jobs       write job templates for Slurm, PBS and LSF: gala-mpi jobs init .
  topology   describe and draw a communication graph
             gala-mpi topology hierarchical --size 16 --ranks-per-node 4 --draw graph.png
  bench      measure what an exchange costs, beside memcpy and all-reduce
             mpirun -n 2 gala-mpi bench
  --version     print the version
  --solver-dir  print the folder of the library for solvers in C, C++ and Fortran"""
WATCH_ENDS_WITHIN_S = 1.0


def main() -> NoReturn:
    """The command `gala-mpi`."""
    output.guard()
    args = sys.argv[1:]
    if "--version" in args:
        sys.exit(_print_once(f"gala-mpi {__version__}"))
    if args == ["--solver-dir"]:
        sys.exit(_print_once(str(Path(__file__).absolute().parent.parent / "solver")))
    if args and all(arg in ("--help", "-h") for arg in args):
        sys.exit(_print_once(HELP_OF_ALL))
    # The default command may be left out; others stand first.
    command, rest = (args[0], args[1:]) if args and args[0] in COMMANDS else ("train", args)
    if command != "report" and {"--help", "-h", "--help-all"} & set(rest):
        sys.exit(_help(command, rest))
    if command == "train" and rest and not rest[0].startswith("-"):
        sys.exit(refuse_once(UsageError(f"{rest[0]!r} is not a command; choose from {', '.join(COMMANDS)}")))
    sys.exit(COMMANDS[command](rest))


def _help(command: str, args: list[str]) -> int:
    try:
        return _print_once(help_text(command, args))
    except UsageError as error:
        return refuse_once(error)


def help_text(command: str, args: list[str]) -> str:
    """What `gala-mpi COMMAND --help` prints. Raises UsageError."""
    module = importlib.import_module(f"gala_mpi.{MODULES[command]}")
    return str(module.help_text(args))


def train(args: list[str]) -> int:
    """Train; returns the exit code. Collective over all ranks of the job."""
    switches = [flag for arg in args if (flag := arg.replace("_", "-")) in ("--dry-run", "--no-dry-run")]
    if switches[-1:] == ["--dry-run"]:
        from gala_mpi.cli import dry_run

        return _report_once(dry_run.report, args)
    stop = StopRequest()
    at_end: list[Callable[[int], None]] = []

    def run(args: list[str], comm: MPI.Intracomm) -> int:
        from gala_mpi.cli import train as train_command

        return train_command.run(args, comm, stop, at_end)

    # Before all that takes long: a job may be preempted while it loads its libraries, and others wait in MPI's start
    # for a rank that an exception ends there.
    with heard_by(stop, speaks=speaks_for_launcher()):
        return _beside_solvers("train", args, run, at_end)


def _beside_solvers(
    command: str, args: list[str], run: Callable[[list[str], MPI.Intracomm], int], at_end: list[Callable[[int], None]]
) -> int:
    """`under_mpi` for a command whose job may include the ranks of a solver."""

    def start(world: MPI.Intracomm) -> int:
        # Only now: that import needs MPI.
        from gala_mpi.cli.solvers import on_learners

        return on_learners(args, world, at_end, run)

    return under_mpi(command, start, at_end)


def topology(args: list[str]) -> int:
    """Describe and draw a topology; returns the exit code. Local: without MPI."""
    from gala_mpi.diagnostics.topology import command as topology_report

    try:
        return _print_once(topology_report.report(args))
    except UsageError as error:
        return refuse_once(error)


def status(args: list[str]) -> int:
    """Say how runs stand; returns the exit code. Local: without MPI."""
    from gala_mpi.diagnostics import status as status_report

    try:
        text, code = status_report.report(args)
    except UsageError as error:
        return refuse_once(error)
    _print_once(text)
    return code


def watch(args: list[str]) -> int:
    """Show a run while it goes on; returns the exit code. Local: without MPI."""
    from gala_mpi import _native
    from gala_mpi.diagnostics.watch import command as watcher

    if not speaks_for_launcher():
        return EXIT_OK
    # There is nothing to save.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        code = watcher.run(args)
    except UsageError as error:
        code = refuse(error)
    # A look at a file system that does not answer has no end.
    _native.watch(WATCH_ENDS_WITHIN_S, "", code)
    return code


def evaluate(args: list[str]) -> int:
    """Play whole episodes with a run's policy; returns the exit code. Collective over all ranks of the job."""
    from gala_mpi.evaluation.eval import command as evaluation

    # Whoever has seen enough ends it at once: there is nothing to save.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return _beside_solvers("eval", args, evaluation.run, [])


def inspect(args: list[str]) -> int:
    """Print a draft of a task file; returns the exit code. Local: without MPI."""
    from gala_mpi.cli import inspect as inspector

    return _report_once(inspector.report, args)


def check(args: list[str]) -> int:
    """Play a few steps of a simulator; returns the exit code. Collective over all ranks of the job."""
    from gala_mpi.evaluation.check import command as checker

    # There is nothing to save.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return _beside_solvers("check", args, checker.run, [])


def export(args: list[str]) -> int:
    """Write a run's policy to a file; returns the exit code. Local: without MPI."""
    from gala_mpi.export import command as exporter

    return _report_once(exporter.report, args)


def report(args: list[str]) -> int:
    """Run `gala-mpi-analysis report`, which has its own help and exits by itself. Local: without MPI."""
    from gala_analysis.__main__ import run

    if speaks_for_launcher():
        run("report", ["--help" if arg == "--help-all" else arg for arg in args])
    return EXIT_OK


def jobs(args: list[str]) -> int:
    """Write the job templates; returns the exit code. Local: without MPI."""
    from gala_mpi.train.jobs import command as templates

    return _report_once(templates.report, args)


def _report_once(report: Callable[[list[str]], str], args: list[str]) -> int:
    """Run a command on one process only; returns the exit code."""
    if not speaks_for_launcher():
        return EXIT_OK
    try:
        return _print_once(report(args))
    except UsageError as error:
        return refuse(error)


def doctor(args: list[str]) -> int:
    """Examine MPI, the nodes and the file system; returns the exit code. All ranks of the job call it."""
    from gala_mpi.diagnostics.doctor import command as examiner

    watch = examiner.start_watch(args)
    return under_mpi("doctor", lambda comm: examiner.run(args, comm, watch))


def bench(args: list[str]) -> int:
    """Measure the cost of an exchange; returns the exit code. Collective over all ranks of the job."""
    from gala_mpi.diagnostics.bench import command as benchmark

    watch = benchmark.start_watch(args)
    return under_mpi("bench", lambda comm: benchmark.run(args, comm, watch))


COMMANDS: dict[str, Callable[[list[str]], int]] = {
    "train": train,
    "inspect": inspect,
    "check": check,
    "status": status,
    "watch": watch,
    "report": report,
    "eval": evaluate,
    "export": export,
    "jobs": jobs,
    "topology": topology,
    "doctor": doctor,
    "bench": bench,
}
# The module with the `help_text` of a command, where it has another name.
# The module that has each command's help.
MODULES = {name: f"evaluation.{name}.command" for name in ("check", "eval")}
MODULES |= {"export": "export.command", "jobs": "train.jobs.command"}
MODULES |= {name: f"diagnostics.{name}.command" for name in ("bench", "doctor", "topology", "watch")}
MODULES |= {"inspect": "cli.inspect", "status": "diagnostics.status", "train": "cli.train_options"}


def _print_once(text: str) -> int:
    """Print on one rank, without starting MPI: help works on a login node too."""
    if speaks_for_launcher():
        output.say(text)
    return EXIT_OK
