"""What a run needs of a node's file systems: /dev/shm for the windows, and a folder where HDF5 works as it is used.

The functions that judge are pure; those that look or write are local, and leave nothing behind.
"""

from __future__ import annotations

from pathlib import Path

from gala_mpi.mpi.room import SHARED_MEMORY, TIGHT, Room, enlarge, in_words
from gala_mpi.train.machine.findings import FAIL, OK, WARN, Finding
from gala_mpi.units import in_units

# What MPI's own queues take there for each rank: 5 MB were seen with MPICH, which crashes without them.
QUEUES_BYTES = 8_000_000
SCARCE_BYTES = 1e9
# File systems that end with the node's memory or the container.
FLEETING = ("tmpfs", "ramfs", "overlay")


def shared_memory(
    space: Room | None, need: int, ranks: tuple[int, ...], library: str, place: Path = SHARED_MEMORY
) -> Finding:
    """Judge whether the windows of a node's ranks fit into their file system.

    Args:
        space: The room there, or None if it does not exist.
        need: The size of all windows together.
        ranks: The node's ranks.
        library: The MPI library's version string.
        place: The file system's folder.
    """
    if len(ranks) == 1:
        return Finding("memory.shm", OK, f"one rank on the node: no window in {place}", "", {}, ranks)
    values = {"need_bytes": need}
    message = in_words(space, need, place)
    fix = enlarge(space, need, library)
    if space is None:
        return Finding("memory.shm", FAIL, message, fix, values, ranks)
    values |= {"free_bytes": space.free, "total_bytes": space.total}
    if need > space.free:
        return Finding("memory.shm", FAIL, message, fix, values, ranks)
    if need > TIGHT * space.free:
        return Finding("memory.shm", WARN, f"{message}: tight", fix, values, ranks)
    return Finding("memory.shm", OK, message, "", values, ranks)


def too_small_to_start(space: Room | None, ranks: int) -> str:
    """Return why MPI may crash for want of room as it starts `ranks` ranks on a node, or an empty string."""
    need = QUEUES_BYTES * ranks
    if ranks == 1 or space is None or space.free >= need:
        return ""
    free = f"{in_units(space.free)} of {in_units(space.total)} of /dev/shm are free"
    return f"{free}: MPI may crash as it starts {ranks} ranks; fix: {enlarge(space, need, '')}"


def way_barred(pid: int) -> str:
    """Remove a killed run's segments that would keep MPICH from starting. Return why that failed, or an empty string.

    Without a launcher, MPICH names its shared memory by the process number alone. A segment of that name makes it wait
    for ever if it is this user's, and end otherwise. A process that still has one mapped needs no name.
    """
    for path in SHARED_MEMORY.glob(f"mpich_shm_{pid:x}_*"):
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            return (
                f"{path} of {file_owner(path)}, left by a run that was killed, has the name that MPICH takes for this "
                f"process ({pid}), and cannot be removed ({error.strerror}): MPICH, if you use it, will not start; "
                "fix: retry (with a new process id), use mpirun -n 1, or have its owner remove it"
            )
    return ""


def file_owner(path: Path) -> str:
    try:
        return path.owner()
    except (OSError, KeyError):
        return "another user"


def judge_room(out: str, kind: str, space: Room | None, ranks: tuple[int, ...]) -> Finding:
    """Judge the file system that a run is written to.

    Args:
        out: The run's folder.
        kind: The type of its file system.
        space: The room there, or None if there is no file system.
        ranks: The ranks that the finding is about.
    """
    if space is None:
        return Finding("output.room", FAIL, f"{out} is on no file system", "--out DIR on another one", {}, ranks)
    values = {"type": kind, "free_bytes": space.free}
    message = f"{out} is on {kind}, {in_units(space.free)} free"
    if space.free < SCARCE_BYTES:
        message += ", which may not be enough"
        return Finding(
            "output.room", WARN, message, f"free space there, or --out DIR elsewhere than {out}", values, ranks
        )
    if kind in FLEETING:
        message += ", which is lost when the node or the container stops"
        return Finding("output.room", WARN, message, "--out DIR on a disk or a network file system", values, ranks)
    if kind in ("nfs", "nfs4"):
        # HDF5's SWMR needs readers to see writes in their order.
        message += ": training works, but while it runs, readers on other nodes may find metrics old or damaged"
        fix = "read them again after the run, or --out DIR on a parallel file system"
        return Finding("output.room", WARN, message, fix, values, ranks)
    return Finding("output.room", OK, message, "", values, ranks)


def not_shared(evidence: str, ranks: tuple[int, ...]) -> Finding:
    """Return the failure of a node that does not see the run's folder."""
    message = f"{evidence}: every rank must write to the same folder"
    return Finding("output.shared", FAIL, message, "--out DIR on a file system that all nodes share", {}, ranks)
