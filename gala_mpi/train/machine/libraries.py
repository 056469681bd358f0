"""MPI libraries and launchers: which one this is, whether they fit each other, and what is set where.

Pure functions of values that the caller reads; nothing here calls MPI.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gala_mpi.mpi.library import family
from gala_mpi.train.machine.findings import FAIL, OK, WARN, Finding

# A launcher's variables for the number of ranks and the rank. Slurm's come last: they are inherited by what
# another launcher starts inside an allocation.
LAUNCHERS = (
    ("the mpirun of Open MPI", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("the mpirun of MVAPICH", "MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_RANK"),
    ("the mpirun of MPICH or Intel MPI", "PMI_SIZE", "PMI_RANK"),
    ("jsrun", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_RANK"),
    ("flux", "FLUX_JOB_SIZE", "FLUX_TASK_RANK"),
    ("srun", "SLURM_STEP_NUM_TASKS", "SLURM_PROCID"),
    ("Slurm", "SLURM_NTASKS", "SLURM_PROCID"),
)

LOCAL_SIZES = ("MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE", "MV2_COMM_WORLD_LOCAL_SIZE", "SLURM_NTASKS_PER_NODE")

LOCAL_RANKS = ("MPI_LOCALRANKID", "OMPI_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID")

SRUN = {
    "openmpi": "srun --mpi=pmix",
    "cray": "srun --mpi=cray_shasta",
    "intel": "export I_MPI_PMI_LIBRARY=libpmi2.so (with its path) and srun --mpi=pmi2",
}

BIND = {
    "openmpi": "mpirun --map-by core --bind-to core (or --bind-to none)",
    "cray": "srun --cpu-bind=cores (or aprun -cc depth)",
    "intel": "export I_MPI_PIN_DOMAIN=auto (or I_MPI_PIN=off)",
    "mvapich": "export MV2_ENABLE_AFFINITY=0",
    "mpich": "mpirun -bind-to core",
}

THREADS = {
    "cray": "export MPICH_MAX_THREAD_SAFETY=multiple",
    "mvapich": "export MV2_ENABLE_AFFINITY=0",
    "intel": "source setvars.sh of an Intel MPI whose default library is release_mt (I_MPI_LIBRARY_KIND=release_mt)",
    "openmpi": "an Open MPI that ompi_info lists with 'MPI_THREAD_MULTIPLE: yes'",
    "mpich": "an MPICH configured with --enable-threads=multiple",
}


@dataclass(frozen=True)
class Launch:
    """What the launcher's variables say of this process; no launcher: an empty name, and one rank."""

    launcher: str = ""
    size: int = 1
    rank: int | None = None


def launch(environ: Mapping[str, str]) -> Launch:
    """Return what the environment says of the launcher."""
    for launcher, size_name, rank_name in LAUNCHERS:
        size = environ.get(size_name, "")
        rank = environ.get(rank_name, "")
        # Slurm's number of tasks alone is the allocation's, seen from a login shell.
        if size.isdigit() and rank.isdigit():
            # With --mpi=pmi2 or pmix srun sets the variables of the others too.
            by_srun = (environ.get("SLURM_STEP_NUM_TASKS"), environ.get("SLURM_PROCID")) == (size, rank)
            return Launch("srun" if by_srun else launcher, int(size), int(rank))
    return Launch()


def ranks_here(launched: Launch, environ: Mapping[str, str]) -> int:
    """Return ranks on this node by the launcher's word; all of them where it says nothing of nodes."""
    given = (environ.get(name, "") for name in LOCAL_SIZES)
    return next((int(value) for value in given if value.isdigit()), launched.size)


def rank_here(launched: Launch, environ: Mapping[str, str]) -> int:
    """Return this rank's number on its node by the launcher's word; its own where that says nothing of nodes."""
    given = (environ.get(name, "") for name in LOCAL_RANKS)
    return next((int(value) for value in given if value.isdigit()), launched.rank or 0)


def singletons(launched: Launch, size: int, library: str) -> list[Finding]:
    """Fail if the launcher started more ranks than the MPI library sees: they are separate runs of one rank."""
    if size > 1 or launched.size == 1:
        return []
    name = family(library)
    if launched.launcher in ("srun", "Slurm"):
        fix = f"{SRUN.get(name, 'srun --mpi=pmi2')} (srun --mpi=list shows what this Slurm has)"
        fix += f"; or {matching_launcher(name)} -n {launched.size}; for one rank on purpose: srun -n 1"
    else:
        fix = f"start with {matching_launcher(name)}, or load the MPI library that this launcher belongs to"
    message = (
        f"{launched.launcher} started {launched.size} ranks, but each is a run of its own (MPI_COMM_WORLD has 1 rank)"
    )
    return [Finding("ranks.launch", FAIL, message, fix, {"launched": launched.size, "size": size}, (0,))]


def matching_launcher(name: str) -> str:
    """Return the launcher that belongs to a family, and serves."""
    if name == "intel":
        return "mpiexec.hydra"
    owner = {"openmpi": "Open MPI", "mvapich": "MVAPICH", "mpich": "MPICH"}.get(name, "this MPI")
    return f"the mpirun of {owner}"


def thread_level(level: str, nodes: int, library: str, environ: Mapping[str, str]) -> Finding:
    """Judge whether threads may call MPI, which delivery to other nodes in the background needs.

    Args:
        level: The granted thread level, such as "multiple".
        nodes: The number of nodes.
        library: The MPI library's version string.
        environ: The environment variables.
    """
    values = {"granted": level}
    if level == "multiple":
        return Finding("mpi.threads", OK, "MPI_THREAD_MULTIPLE is granted", "", values)
    granted = f"MPI_THREAD_{level.upper()} is granted, not MPI_THREAD_MULTIPLE"
    if nodes == 1:
        return Finding("mpi.threads", OK, f"{granted}, which one node does not need", "", values)
    fix = THREADS.get(family(library), "an MPI library built for MPI_THREAD_MULTIPLE")
    if environ.get("MPI4PY_RC_THREAD_LEVEL", "multiple") != "multiple":
        fix = "unset MPI4PY_RC_THREAD_LEVEL"
    return Finding("mpi.threads", WARN, f"{granted}: messages to other nodes hold up every update", fix, values)


def check_windows(problem: str, library: str) -> Finding:
    """Judge whether the library has windows that a run can use. `problem` says why not, or is empty."""
    values = {"usable": not problem}
    if not problem:
        return Finding("mpi.window", OK, "the memory model of windows is MPI_WIN_UNIFIED", "", values)
    fix = "another MPI library or transport"
    if family(library) == "openmpi":
        # Its pt2pt serves no threads.
        fix = f"export OMPI_MCA_osc=sm,rdma,ucx; or {fix}"
    return Finding("mpi.window", FAIL, problem, fix, values)


def bind_fix(launched: Launch, library: str, cores: int) -> str:
    """Return how to give every rank `cores` cores of its own."""
    if launched.launcher in ("srun", "Slurm"):
        return f"srun --cpus-per-task={cores} --cpu-bind=cores"
    return BIND.get(family(library), "the launcher's option that disables binding") + ", and no taskset before it"
