"""Draw the vorticity at the last time of two cases of the cylinder. It needs OpenFOAM and matplotlib.

python draw.py flow controlled wake.png
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
import numpy.typing as npt
from matplotlib.patches import Circle

TITLES = ("without control", "with the trained policy")
LEVELS_PER_S = np.linspace(-30, 30, 40)


def vectors(case: Path, function: str, field: str) -> npt.NDArray[np.float64]:
    """The field (cells, 3) that one of OpenFOAM's functions computes, which is not left in the case."""
    variables = {"WM_PROJECT_DIR": "/usr/share/openfoam"} | dict(os.environ)
    words = ["postProcess", "-case", str(case), "-latestTime", "-func", function]
    latest = max(case.glob("[0-9]*"), key=lambda folder: float(folder.name))
    before = set(latest.iterdir())
    subprocess.run(words, env=variables, stdout=subprocess.DEVNULL, check=True, timeout=600)
    inner = (latest / field).read_text().partition("internalField")[2].partition("boundaryField")[0]
    for written in set(latest.iterdir()) - before:
        written.unlink()
    return np.array([row.split() for row in re.findall(r"\(([^()]+)\)", inner)], float)


def main(free: str, controlled: str, picture: str) -> None:
    """Draw one case above the other."""
    figure, panels = plt.subplots(2, figsize=(8, 3.6), layout="constrained")
    for axes, case, title in zip(panels, (Path(free), Path(controlled)), TITLES, strict=True):
        x, y, _ = vectors(case, "writeCellCentres", "C").T
        vorticity = vectors(case, "vorticity", "vorticity")[:, 2]
        filled = axes.tricontourf(x, y, vorticity, LEVELS_PER_S, cmap="RdBu_r", extend="both")
        axes.add_patch(Circle((0.2, 0.2), 0.053, color="0.25"))
        axes.set(title=title, aspect="equal", xticks=[], yticks=[])
    figure.colorbar(filled, ax=panels, label="vorticity [1/s]", ticks=[-30, 0, 30], shrink=0.8)
    figure.savefig(picture, dpi=110)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
