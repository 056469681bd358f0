"""The C kernels on a node: their compiler, their instruction set, and whether their results are right."""

from __future__ import annotations

from gala_mpi import _native
from gala_mpi.self_check import REBUILD, describe, wrong_kernels
from gala_mpi.train.machine.findings import FAIL, OK, Finding


def kernels(ranks: tuple[int, ...]) -> Finding:
    """The outcome of the numeric self-check, for the `ranks` of this node. Local."""
    wrong = wrong_kernels()
    status, fix = (FAIL, REBUILD) if wrong else (OK, "")
    values = {"compiler": _native.COMPILER, "instruction_set": _native.INSTRUCTION_SET, "wrong": wrong}
    return Finding("versions.kernels", status, describe(wrong), fix, values, ranks)
