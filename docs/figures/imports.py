"""The import graph of the package, before it was divided and now:  python docs/figures/imports.py

Writes imports.svg beside itself. Needs matplotlib, and a clone with its history.
"""

from __future__ import annotations

import re
import subprocess
from collections import defaultdict
from graphlib import TopologicalSorter
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

HERE = Path(__file__).resolve().parent
COMMITS = {"before": "876686a", "now": "HEAD"}


def imports(commit: str) -> dict[str, set[str]]:
    """What each module or package right below gala_mpi imports. Imports for type checks and in functions count too."""
    command = ["git", "grep", "-E", r"^ *from gala_mpi[a-z_.]* import", commit, "--", "gala_mpi/*.py"]
    lines = subprocess.check_output(command, cwd=HERE.parent.parent, text=True)
    found: dict[str, set[str]] = defaultdict(set)
    for name, below, names in re.findall(r":gala_mpi/([a-z]\w*)\S*: *from gala_mpi\.?(\w*)\S* import (.*)", lines):
        found[name] |= ({below} if below else set(re.findall(r"(?:^|, )([a-z]\w*|_native)", names))) - {name}
    return found


def draw(axes: Axes, title: str, graph: dict[str, set[str]]) -> None:
    """Put each name one layer above the highest one that it imports."""
    layers: dict[str, int] = {}
    for name in TopologicalSorter(graph).static_order():
        layers[name] = 1 + max((layers[below] for below in graph.get(name, ())), default=0)
    places = {}
    for name, layer in sorted(layers.items()):
        row = sorted(other for other in layers if layers[other] == layer)
        places[name] = (row.index(name) + 0.5) / len(row), layer
        axes.text(*places[name], name, ha="center", va="center", size=7, bbox={"fc": "white", "ec": "0.6", "pad": 2})
    edges = sorted((name, below) for name in graph for below in graph[name])
    for name, below in edges:
        axes.plot(*zip(places[name], places[below], strict=True), color="#0072b2", alpha=0.3, linewidth=0.6)
    axes.set_title(f"{title}: {len(layers)} parts, {len(edges)} imports", size=10)
    axes.set_axis_off()


def main() -> None:
    """Draw both graphs."""
    mpl.rcParams["svg.hashsalt"] = "gala-mpi"
    figure = Figure(figsize=(8, 8), layout="constrained")
    for axes, (title, commit) in zip(figure.subplots(2), COMMITS.items(), strict=True):
        draw(axes, title, imports(commit))
    figure.savefig(HERE / "imports.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
