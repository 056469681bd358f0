"""The checks that are worth making at the start of every run: what would ruin it, in less than a tenth of a second."""

from __future__ import annotations

import os
import platform
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.mpi.room import place_of_windows, room
from gala_mpi.train.machine.findings import FAIL, OK, Finding, merge
from gala_mpi.train.machine.libraries import check_windows, launch, singletons
from gala_mpi.train.machine.placement import by_node, needless, placed
from gala_mpi.train.machine.storage import judge_room, not_shared, shared_memory

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def ruinous(comm: Intracomm, nbytes_needed_per_rank: int, out: Path | None, library: str = "") -> list[Finding]:
    """Return what would ruin a run, failures first. The list is the same on all ranks. Collective.

    This takes less than a tenth of a second.

    Args:
        comm: All ranks of the run.
        nbytes_needed_per_rank: The size of this rank's windows, none of which is made yet.
        out: The run's folder, which one rank has made already, or None.
        library: The MPI library's version string, which makes the fixes exact.
    """
    # Not at the top: that import starts MPI, before which the command line makes some of these checks.
    from gala_mpi.mpi.window import why_no_windows

    here = placed(platform.node(), os.environ)
    of_windows = place_of_windows(library, os.environ)
    space = room(of_windows)
    # Path's own is_dir raises where a folder above may not be entered.
    visible = out is None or os.path.isdir(out)  # noqa: PTH112
    facts = comm.allgather((here, space, nbytes_needed_per_rank, visible, out and room(out)))
    places = [fact[0] for fact in facts]
    launcher = launch(os.environ)
    findings = singletons(launcher, comm.size, library) + needless(places, launcher, library)
    for ranks in by_node(places):
        need = sum(facts[rank][2] for rank in ranks)
        findings.append(shared_memory(facts[ranks[0]][1], need, ranks, library, of_windows))
        if not all(facts[rank][3] for rank in ranks):
            findings.append(not_shared(f"{out} does not exist", ranks))
        elif out is not None:
            findings.append(judge_room(str(out), "disk", facts[ranks[0]][4], ranks))
    if comm.size > 1 and not any(finding.check == "memory.shm" and finding.status == FAIL for finding in findings):
        findings.append(check_windows(why_no_windows(comm), library))
    bad = [finding for finding in merge(findings) if finding.status != OK]
    return sorted(bad, key=lambda finding: finding.status != FAIL)
