"""Draw the film without and with control:  python draw.py free.txt controlled.txt film.png

Each file has a line of heights for each step, as film.f90 writes them. docs/film.md has the commands.
"""

import sys

import numpy as np
from matplotlib.figure import Figure

# As in film.f90.
DX, JETS, REWARDED = 0.2, (150, 160, 170, 180, 190), (150, 200)
# The jets have done their work by then.
LAST_STEPS = 200


def draw(free: str, controlled: str, out: str) -> None:
    """Plot the last profile of each file, within the range of its last steps."""
    figure = Figure(figsize=(8, 4), layout="constrained")
    panels = figure.subplots(2, sharex=True, sharey=True)
    cases = (free, "Without control", "#d55e00"), (controlled, "With the trained policy", "#0072b2")
    for panel, (path, title, colour) in zip(panels, cases, strict=True):
        heights = np.loadtxt(path, ndmin=2)[-LAST_STEPS:]
        x = DX * np.arange(heights.shape[1])
        label = f"range over the last {len(heights)} steps"
        panel.fill_between(x, heights.min(0), heights.max(0), color=colour, alpha=0.18, linewidth=0, label=label)
        panel.plot(x, heights[-1], color=colour, linewidth=1.4, label="last step")
        panel.plot(JETS, [0.5] * len(JETS), "^", color="0.25", label="jets")
        panel.axvspan(*REWARDED, color="0.94", zorder=0, label="rewarded region")
        panel.set(ylabel="height h", xlim=(80, x[-1]))
        panel.set_title(title, loc="left")
        panel.legend(loc="lower left", frameon=False, fontsize="small", labelspacing=0.2, borderpad=0)
    panels[-1].set(xlabel="distance from the inlet x", ylim=(0.4, 1.45))
    figure.savefig(out, dpi=110)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    draw(*sys.argv[1:])
