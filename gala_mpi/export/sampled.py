"""Writing a controller that samples and holds by itself: an FMU, or a Modelica block. Local."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from gala_mpi.export.controller import Controller, Port
from gala_mpi.export.destination import write_exports
from gala_mpi.export.fmu.archive import fmu_bytes, with_fmu_names
from gala_mpi.export.modelica import block_text, with_block_names
from gala_mpi.export.modelica_names import identifier
from gala_mpi.signals import Signal

MOST_NAMES = 12


def write_fmu(out: Path, controller: Controller, version: int) -> list[str]:
    """Write an FMU of this FMI version; returns notes for its user. Raises ConfigError."""
    controller = with_fmu_names(controller)
    data, binary = fmu_bytes(controller, identifier(out.stem), version)
    write_exports({out: data})
    return [f"FMI {version}, for co-simulation and model exchange", binary, *_notes(controller)]


def write_block(out: Path, controller: Controller) -> list[str]:
    """Write a Modelica block that is named like the file; returns notes for its user. Raises ConfigError."""
    controller = with_block_names(controller, out.stem)
    write_exports({out: block_text(controller, out.stem).encode()})
    return _notes(controller)


def _notes(controller: Controller) -> list[str]:
    between = "ramps" if any(port.ramps for port in controller.outputs) else "holds"
    notes = [
        f"takes {_listed(controller.measurements)}",
        f"gives {_listed(controller.outputs)}",
        f"it samples every {controller.period_s:g} s, and {between} its outputs in between",
    ]
    if controller.limits:
        notes.append(f"it keeps the rate limit, beginning at the outputs' start values: {controller.limits}")
    if controller.masks:
        notes.append(f"it also takes {_listed(controller.masks)}: true for each allowed action")
    if controller.base_inputs:
        inputs = _listed(controller.base_inputs)
        notes.append(f"the file lacks the base controller: connect its action to {inputs}; the outputs include it")
    return notes


def _listed(ports: Sequence[Port]) -> str:
    names = ", ".join(Signal(port.name, port.signal.unit).label for port in ports[:MOST_NAMES])
    return f"{names} and {len(ports) - MOST_NAMES:,} more" if len(ports) > MOST_NAMES else names
