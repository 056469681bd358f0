"""The small tables of results that stand beside a feature in the manual."""

from __future__ import annotations

import json

from suite.results import RESULTS
from suite.tables.common import grouped, list_returns, markdown, raw_file

# The measure of each column.
DISTURBANCES = {
    "Undisturbed": "none",
    "Actions 1 period late": "actions 1 period late",
    "Actuator at 80 %": "actuators at 80 %",
}


def history_table() -> str:
    """Tabulate SAC's returns on a pendulum whose velocity is hidden."""
    rows = [[runs[0].label, list_returns(runs, ",.0f")] for runs in grouped(raw_file("history"), "label").values()]
    return markdown(["SAC on Pendulum, 8,000 steps", "Greedy returns of seeds 1 to 3"], rows)


def disturbances_table() -> str:
    """Tabulate the water heater's costs under disturbances, after training with and without them."""
    rows = []
    for runs in grouped(raw_file("disturbances"), "label").values():
        costs = (", ".join(f"{-run.measures[name]:.1f}" for run in runs) for name in DISTURBANCES.values())
        rows.append([runs[0].label, *costs])
    return markdown(["Training", *DISTURBANCES], rows)


def meshes_table() -> str:
    """Tabulate the returns on the cylinder's fine mesh, for each way to train."""
    groups = grouped(raw_file("meshes"), "label").values()
    rows = [[runs[0].label, list_returns(runs, "z.1f", "; ")] for runs in groups]
    return markdown(["Actions in training", "Return on 5,284 cells"], rows)


def imagination_lead() -> str:
    """Return the range over the sizes of the kernel's lead over JAX."""
    ratios = [size["ratio"] for size in json.loads((RESULTS / "imagined-steps.json").read_text("utf-8"))["sizes"]]
    return f"{min(ratios):.1f} to {max(ratios):.1f}"


def topologies_table() -> str:
    """Tabulate the effective neighbours of synthetic ranks."""
    rows = json.loads((RESULTS / "mixing.json").read_text("utf-8"))["rows"]
    by_size = {(row["topology"], row["ranks"]): row for row in rows}
    lines = []
    for topology in dict.fromkeys(row["topology"] for row in rows):
        few = by_size[topology, 8]
        many = by_size[topology, 32]
        cells = f"{few['neighbours']:.2g}", f"{many['neighbours']:.2g}", f"{many['messages']:.3g}"
        lines.append([f"`{topology}`", *cells])
    return markdown(["Topology", "On 8 ranks", "On 32", "Messages per rank and update, on 32"], lines)
