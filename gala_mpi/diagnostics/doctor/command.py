"""mpirun -n 32 gala-mpi doctor: what this MPI, these nodes and this file system will do to a run, and what to set.

Exit codes: 0 nothing fails; 1 a FAIL, or no end within --deadline-s; 2 an option that cannot be used.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.diagnostics.doctor.examination import Examination
from gala_mpi.diagnostics.doctor.peers import Peers, Watch
from gala_mpi.errors import ConfigError, UsageError, at_home
from gala_mpi.exit_codes import EXIT_ERROR, EXIT_OK
from gala_mpi.gossip.topology import TOPOLOGIES, Topology, called, make_topology, with_edges
from gala_mpi.gossip.topology.rules import Weights
from gala_mpi.settings import arguments
from gala_mpi.train.machine import libraries
from gala_mpi.train.machine.findings import as_json, as_text, failed, merge

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

DOCTOR_HELP = "Check MPI, nodes and file system, and say what to set: mpirun -n 4 gala-mpi doctor"
# Beside those of the examination.
VERDICT, EDGES = 7, 8


@dataclass(frozen=True)
class DoctorOptions:
    """What the doctor looks at, and for how long."""

    topology: str = "auto"
    """Topology whose links are measured, as in `gala-mpi train`."""
    parameters: int = 1_680_000
    """Parameters of the policy, for the memory that the windows need. The default is the published Atari
    network, twice the size of this one's."""
    out: Path = Path("runs")
    """Folder that runs would be written to."""
    deadline_s: float = 120.0
    """Time limit for all checks, in seconds."""
    json: bool = False
    """Print one JSON list of findings instead of text."""
    probe_gpu_put: Path | None = None
    """Only test whether MPI can send from GPU memory to other nodes. A library that cannot may crash. If it can, this
    new file is written, and runs with --delivery device use that path when GALA_MPI_GPU_PUT names it."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "out", at_home("out", self.out))
        if self.probe_gpu_put is not None:
            object.__setattr__(self, "probe_gpu_put", at_home("probe_gpu_put", self.probe_gpu_put))
        if self.parameters < 1:
            raise ConfigError("parameters", self.parameters, "a number of at least 1")
        if not 0 < self.deadline_s < float("inf"):
            raise ConfigError("deadline_s", self.deadline_s, "a number above 0")


def parse(args: list[str]) -> DoctorOptions:
    """The options that `args` describe. Raises UsageError."""
    return arguments.parse(DoctorOptions, "doctor", args)


def help_text(args: list[str]) -> str:
    """What `gala-mpi doctor --help` prints."""
    return arguments.help_text(DoctorOptions, "doctor", DOCTOR_HELP)


def start_watch(args: Sequence[str]) -> Watch:
    """Start the deadline, before MPI starts: that may hang or crash too."""
    return Watch("gala-mpi doctor", _deadline_s(args), libraries.launch(os.environ).rank or 0)


def _deadline_s(args: Sequence[str]) -> float:
    """The deadline that `args` ask for; the default if that is none, which is told when they are read."""
    for index, arg in enumerate(args):
        name, joined, value = arg.replace("_", "-").partition("=")
        if name == "--deadline-s":
            text = value if joined else "".join(args[index + 1 : index + 2])
            with contextlib.suppress(ValueError):
                # A thread cannot wait for longer than some centuries.
                if 0 < float(text) < float("inf"):
                    return min(float(text), 1e8)
    return DoctorOptions.deadline_s


def run(args: list[str], comm: Intracomm, watch: Watch) -> int:
    """Examine the job and report on rank 0; returns the exit code, the same on all ranks. All ranks call it."""
    # First of all: a watch that has expired counts its grace from here, where MPI's start has left the ranks in step.
    watch.doing = "checking the options"
    options = parse(args)
    launched = libraries.launch(os.environ)
    if comm.size == 1 and launched.size > 1 and launched.rank:
        # A run of its own, though launched with others: the first of them speaks for all.
        return EXIT_ERROR
    if options.probe_gpu_put is not None:
        return _probe(options, options.probe_gpu_put, comm, watch)
    peers = Peers(comm, watch)
    topology = _topology(options, peers)
    examination = Examination(options.parameters, options.out, topology, peers)
    findings = merge(examination.findings())
    code: int = peers.broadcast(EXIT_ERROR if failed(findings) else EXIT_OK, VERDICT)
    if comm.rank == 0:
        name = called(options.topology, topology(examination.nodes or None))
        title = f"gala-mpi doctor: {comm.size} rank(s), topology {name}"
        output.say(as_json(findings, examination.nodes) if options.json else as_text(findings, title))
    if not examination.healthy:
        _end_all(comm, watch)
    watch.doing = "ending MPI"
    return code


def _probe(options: DoctorOptions, record: Path, comm: Intracomm, watch: Watch) -> int:
    """Try MPI with GPU memory, and report as `run` does."""
    # Not at the top: it needs torch.
    from gala_mpi.diagnostics.doctor.gpu_put import probe

    findings = [probe(comm, record, 4 * options.parameters, watch)]
    if comm.rank == 0:
        title = f"gala-mpi doctor: {comm.size} rank(s) send from GPU memory"
        output.say(as_json(findings, ()) if options.json else as_text(findings, title))
    watch.doing = "ending MPI"
    return EXIT_ERROR if failed(findings) else EXIT_OK


def _topology(options: DoctorOptions, peers: Peers) -> Callable[[Sequence[str] | None], Topology]:
    """The topology, given the node of each rank. Raises UsageError, on all ranks, for a bad one. All ranks call it."""
    name, size = options.topology, peers.comm.size
    peers.watch.doing = f"reading --topology {name}"
    edges: list[Weights] = []
    refusal = ""
    # The others may not see a file of the user's.
    if peers.comm.rank == 0 or name in TOPOLOGIES:
        try:
            graph = make_topology(name, size)
            edges = [] if name in TOPOLOGIES else [graph.rule.sources(rank, 0) for rank in range(size)]
        except UsageError as error:
            refusal = str(error)
    if name not in TOPOLOGIES:
        edges, refusal = peers.broadcast((edges, refusal), EDGES)
    if refusal:
        raise UsageError(refusal)
    return lambda nodes: make_topology(name, size, nodes) if name in TOPOLOGIES else with_edges(name, edges)


def _end_all(comm: Intracomm, watch: Watch) -> None:
    """End a job in which MPI_Finalize would wait for ranks that do not answer: rank 0 does, the others wait for it."""
    if comm.rank == 0:
        # Not at once: a launcher may drop what it has not forwarded yet.
        time.sleep(0.5)
        comm.Abort(EXIT_ERROR)
    time.sleep(watch.left_s())
