"""Which cores the ranks of a node may use, and how many threads want them. Pure functions of values.

A rank takes its threads from its share of the cores that it may run on, so a wrong mask costs speed silently.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from gala_mpi.train.machine.findings import FAIL, OK, WARN, Finding
from gala_mpi.train.machine.libraries import Launch, bind_fix

CPUSETS = (Path("/sys/fs/cgroup/cpuset.cpus.effective"), Path("/sys/fs/cgroup/cpuset/cpuset.effective_cpus"))


@dataclass(frozen=True)
class Placed:
    """Where a rank runs: its node, the cores that it may use, the node's number of cores, OMP_NUM_THREADS.

    `given`: the cores that Slurm has given to each rank, or 0 if it does not say.
    """

    node: str
    cpus: frozenset[int]
    node_cores: int
    omp_num_threads: str = ""
    given: int = 0


def placed(node: str, environ: Mapping[str, str]) -> Placed:
    """Return where this process runs."""
    given = environ.get("SLURM_CPUS_PER_TASK", "")
    omp = environ.get("OMP_NUM_THREADS", "")
    return Placed(
        node, frozenset(os.sched_getaffinity(0)), cores_of_node(), omp, int(given) if given.isdecimal() else 0
    )


def sharing(places: Sequence[Placed], rank: int) -> int:
    """Return the ranks that may run on some core of this rank, itself included."""
    here = places[rank]
    return sum(1 for other in places if other.node == here.node and other.cpus & here.cpus)


def share(places: Sequence[Placed], rank: int) -> int:
    """Return the cores that a rank has for itself, beside others in `places`: as many threads may it start.

    Where Slurm binds nobody, a rank may use cores that are given to other jobs.
    """
    here = places[rank]
    fair = max(len(here.cpus) // sharing(places, rank), 1)
    return min(fair, here.given or fair)


def cores_of_node() -> int:
    """Return cores that this node, or the container, has for all ranks together."""
    for path in CPUSETS:
        if path.is_file():
            spans = [span.partition("-") for span in path.read_text("ascii").strip().split(",") if span]
            return sum(int(last or first) - int(first) + 1 for first, _, last in spans) or 1
    return os.cpu_count() or 1


def bindings(places: Sequence[Placed], launched: Launch, library: str) -> list[Finding]:
    """Return one finding for each set of ranks that share cores; `places[r]` is that of rank r."""
    findings = []
    for node_ranks in by_node(places):
        here = [places[rank] for rank in node_ranks]
        findings += [_binding(ranks, cpus, here, launched, library) for ranks, cpus in _overlapping(places, node_ranks)]
    return findings


def needless(places: Sequence[Placed], launched: Launch, library: str) -> list[Finding]:
    """Return the findings of `bindings` on ranks that share cores while others of their node are left alone."""
    bad = [finding for finding in bindings(places, launched, library) if finding.status != OK]
    return [
        finding
        for finding in bad
        if finding.status == FAIL or finding.values["node_cores"] >= finding.values["node_ranks"]
    ]


def by_node(places: Sequence[Placed]) -> list[tuple[int, ...]]:
    """Return the ranks of each node, ascending, in the order of their first ones."""
    nodes: dict[str, list[int]] = {}
    for rank, place in enumerate(places):
        nodes.setdefault(place.node, []).append(rank)
    return [tuple(ranks) for ranks in nodes.values()]


def _overlapping(places: Sequence[Placed], node_ranks: Sequence[int]) -> list[tuple[tuple[int, ...], frozenset[int]]]:
    """Group a node's ranks whose masks overlap, directly or through others, with all the cores of these masks."""
    groups: list[tuple[tuple[int, ...], frozenset[int]]] = []
    for rank in node_ranks:
        touched = [group for group in groups if group[1] & places[rank].cpus]
        ranks = tuple(sorted({rank}.union(*(group[0] for group in touched))))
        groups = [group for group in groups if group not in touched]
        groups.append((ranks, places[rank].cpus.union(*(group[1] for group in touched))))
    return groups


def _binding(
    ranks: tuple[int, ...], cpus: frozenset[int], here: Sequence[Placed], launched: Launch, library: str
) -> Finding:
    node_ranks = len(here)
    node_cores = here[0].node_cores
    values = {"cores": len(cpus), "sharing": len(ranks), "node_ranks": node_ranks, "node_cores": node_cores}
    if len(ranks) == 1:
        return Finding("cores.binding", OK, f"{len(cpus)} core(s) of its own", "", values, ranks)
    share = max(node_cores // node_ranks, 1)
    if len(cpus) == 1 and len(ranks) == node_ranks and node_cores > 1:
        message = f"all {len(ranks)} ranks of the node are bound to one of its {node_cores} cores"
        return Finding("cores.binding", FAIL, message, bind_fix(launched, library, share), values, ranks)
    message = f"{len(ranks)} ranks share {len(cpus)} core(s)"
    if len(ranks) <= len(cpus):
        return Finding("cores.binding", OK, message, "", values, ranks)
    fix = f"for full speed at most {node_cores} rank(s) a node"
    if node_cores >= node_ranks:
        fix = bind_fix(launched, library, share)
    return Finding("cores.binding", WARN, f"{message}: the run works, but they take turns", fix, values, ranks)
