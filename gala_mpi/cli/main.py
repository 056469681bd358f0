"""The command line: the table of commands, their help, and how each is started.

A command is a module with a description `HELP`, a dataclass of options and a function `run`. To add one, list it in
`COMMANDS`, or from another package in the group `gala_mpi.commands` of its entry points.
"""

from __future__ import annotations

import contextlib
import importlib
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

from gala_mpi import __version__
from gala_mpi.base import extensions, output
from gala_mpi.base.errors import EXIT_OK, UsageError
from gala_mpi.cli.job import is_first_process, on_learners, refuse_once, under_mpi
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.train.running.signals import StopRequest, heard_by

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

ABOUT = "GALA on MPI: reinforcement learning by actor-learners that average their policies by gossip."
HELP_FLAGS = {"--help", "-h", "--help-all"}
WATCH_ENDS_WITHIN_S = 1.0


@dataclass(frozen=True)
class Command:
    """A command of `gala-mpi`.

    Attributes:
        summary: Its line in `gala-mpi --help`.
        example: A call of it, for the same list.
        module: The module that has its description `HELP`, its options and its function `run`. It is empty if
            `start` gives the help itself.
        options: The name of the dataclass of its options.
        start: What parses its arguments and calls `run`. It takes the command's name and arguments, and returns the
            exit code.
    """

    summary: str
    example: str
    module: str
    options: str
    start: Callable[[str, list[str]], int]

    def load(self) -> ModuleType:
        """Import the command's module."""
        return importlib.import_module(self.module)


def main() -> NoReturn:
    """Run `gala-mpi` with the arguments of the process, and exit."""
    output.guard()
    sys.exit(run_command(sys.argv[1:]))


def run_command(args: list[str]) -> int:
    """Do what `gala-mpi` does with `args`, and return the exit code. Collective for a command that starts MPI."""
    if "--version" in args:
        return print_once(f"gala-mpi {__version__}")
    if args and set(args) <= {"--help", "-h"}:
        return print_once(overview())
    name, rest = (args[0], args[1:]) if args and args[0] in command_names() else ("train", args)
    try:
        if find_command(name).module and HELP_FLAGS.intersection(rest):
            return print_once(help_text(name, rest))
        if name == "train" and rest and not rest[0].startswith("-"):
            words = [word for word in command_names() if not word.startswith("-")]
            raise UsageError(f"{rest[0]!r} is not a command; choose from {', '.join(words)}")
        return find_command(name).start(name, rest)
    except UsageError as error:
        return refuse_once(error)


def command_names() -> list[str]:
    """Return the names of the core's commands, and then those of the registered ones."""
    return [*COMMANDS, *extensions.registered(extensions.COMMANDS)]


def find_command(name: str) -> Command:
    """Return the command of one of the `command_names`."""
    command: Command = COMMANDS.get(name) or extensions.load(extensions.COMMANDS, name)
    return command


def overview() -> str:
    """Return what `gala-mpi --help` prints."""
    lines = [
        "usage: gala-mpi [COMMAND] [OPTIONS]",
        "",
        ABOUT,
        "",
        "commands, each with a --help that lists its settings:",
    ]
    for name in command_names():
        command = find_command(name)
        line = f"  {name:14}{command.summary}"
        fits = len(line) + len(command.example) < 100
        lines += [f"{line}: {command.example}"] if fits else [line, f"{'':16}{command.example}"]
    lines.append("  --version     print the version")
    return "\n".join(lines)


def help_text(name: str, args: list[str]) -> str:
    """Return what `gala-mpi NAME --help` prints. Raises UsageError."""
    from gala_mpi.cli import arguments

    command = find_command(name)
    module = command.load()
    # The defaults of train depend on the other arguments.
    if name == "train":
        return str(module.help_text(args))
    return arguments.format_help(getattr(module, command.options), name, module.HELP)


def parse_options(name: str, args: list[str]) -> Any:
    """Return the dataclass of a command's options, as `args` give them. Raises UsageError."""
    from gala_mpi.cli import arguments

    command = find_command(name)
    return arguments.parse(getattr(command.load(), command.options), name, args)


def _start_training(name: str, args: list[str]) -> int:
    switches = [flag for arg in args if (flag := arg.replace("_", "-")) in ("--dry-run", "--no-dry-run")]
    if switches[-1:] == ["--dry-run"]:
        return print_once(find_command(name).load().report(args)) if is_first_process() else EXIT_OK
    stop = StopRequest()
    at_end: list[Callable[[int], None]] = []

    def run(args: list[str], comm: Intracomm) -> int:
        return int(find_command(name).load().run(args, comm, stop, at_end))

    # Catch signals before anything slow. A job may be preempted while it loads its libraries, and if that ended one
    # rank, the others would wait for it in MPI_Init.
    with heard_by(stop, is_logging_rank=is_first_process()):
        return under_mpi(name, lambda world: on_learners(args, world, at_end, run), at_end)


def start_with_simulators(name: str, args: list[str]) -> int:
    """Start a command on all ranks that belong to no solver. A bad option is refused once MPI has started."""
    module = find_command(name).load()
    # There is nothing to save, so Ctrl-C ends it at once.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

    def run(args: list[str], comm: Intracomm) -> int:
        return int(module.run(on_all_ranks(comm, lambda: parse_options(name, args)), comm))

    at_end: list[Callable[[int], None]] = []
    return under_mpi(name, lambda world: on_learners(args, world, at_end, run), at_end)


def _start_with_deadline(name: str, args: list[str]) -> int:
    """Start a command that examines MPI. Its deadline begins before MPI does, which may hang."""
    command = find_command(name)
    module = command.load()
    deadline_s = getattr(module, command.options).deadline_s
    # A bad option is refused later, so that no rank waits for this one in MPI's start.
    with contextlib.suppress(UsageError):
        deadline_s = parse_options(name, args).deadline_s
    watch = module.start_watch(deadline_s)
    return under_mpi(name, lambda comm: module.run(parse_options(name, args), comm, watch))


def start_locally(name: str, args: list[str]) -> int:
    """Start a command without MPI, on the launcher's first process only."""
    if not is_first_process():
        return EXIT_OK
    return int(find_command(name).load().run(parse_options(name, args)))


def _start_watching(name: str, args: list[str]) -> int:
    from gala_mpi import _native

    # There is nothing to save, so Ctrl-C ends it at once.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        code = start_locally(name, args)
    except UsageError as error:
        code = refuse_once(error)
    # A thread that reads from a file system that does not answer would keep the process alive.
    _native.watch(WATCH_ENDS_WITHIN_S, "", code)
    return code


def _start_report(name: str, args: list[str]) -> int:
    """Start `gala-mpi-analysis report`, which has its own options and help, and exits by itself."""
    from gala_analysis.__main__ import run

    if is_first_process():
        run(name, ["--help" if arg == "--help-all" else arg for arg in args])
    return EXIT_OK


def print_once(text: str) -> int:
    """Print on one rank without starting MPI, which a login node may lack."""
    if is_first_process():
        output.say(text)
    return EXIT_OK


COMMANDS = {
    "train": Command(
        summary="train a policy; the command may be left out",
        example="mpirun -n 4 gala-mpi train --env PongNoFrameskip-v4 --out runs/pong",
        module="gala_mpi.cli.train",
        options="TrainOptions",
        start=_start_training,
    ),
    "doctor": Command(
        summary="examine MPI, the nodes and the file system",
        example="mpirun -n 4 gala-mpi doctor",
        module="gala_mpi.diagnostics.doctor.command",
        options="DoctorOptions",
        start=_start_with_deadline,
    ),
    "status": Command(
        summary="show whether runs are active, or how they ended",
        example="gala-mpi status runs/pong",
        module="gala_mpi.diagnostics.status",
        options="StatusOptions",
        start=start_locally,
    ),
    "watch": Command(
        summary="monitor a run live: curves, ranks and events",
        example="gala-mpi watch runs/pong",
        module="gala_mpi.diagnostics.watch.command",
        options="WatchOptions",
        start=_start_watching,
    ),
    "report": Command(
        summary="write an HTML report; gala-mpi-analysis has more",
        example="gala-mpi report runs/pong",
        module="",
        options="",
        start=_start_report,
    ),
    "eval": Command(
        summary="measure a policy against baselines, plot an episode or record a video",
        example="gala-mpi eval runs/pong --baseline random --video pong.mp4",
        module="gala_mpi.evaluation.eval_command",
        options="EvalOptions",
        start=start_with_simulators,
    ),
    "study": Command(
        summary="run games x seeds x methods, and write a paper's tables and figures",
        example="gala-mpi study study.toml",
        module="gala_mpi.study.command",
        options="StudyOptions",
        start=start_locally,
    ),
    "export": Command(
        summary="write a policy as ONNX, C or more",
        example="gala-mpi export runs/pong --out policy.onnx",
        module="gala_mpi.export.command",
        options="ExportOptions",
        start=start_locally,
    ),
    "jobs": Command(
        summary="write job templates for Slurm, PBS and LSF",
        example="gala-mpi jobs init .",
        module="gala_mpi.train.jobs.command",
        options="JobsOptions",
        start=start_locally,
    ),
    "topology": Command(
        summary="describe and draw a communication graph",
        example="gala-mpi topology hierarchical --size 16 --ranks-per-node 4 --draw graph.png",
        module="gala_mpi.diagnostics.topology",
        options="TopologyOptions",
        start=start_locally,
    ),
    "bench": Command(
        summary="measure an exchange beside memcpy and all-reduce",
        example="mpirun -n 2 gala-mpi bench",
        module="gala_mpi.diagnostics.bench",
        options="BenchOptions",
        start=_start_with_deadline,
    ),
}
