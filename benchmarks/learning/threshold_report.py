"""Refresh the tables and the figure of docs/results/scaling.md from the runs of time_to_threshold.py.

python benchmarks/learning/threshold_report.py
"""

from __future__ import annotations

import statistics

from time_to_threshold import HERE, PEER, RESULTS, TASKS, Row, read_rows

PAGE = HERE.parent.parent / "docs" / "results" / "scaling.md"
Cell = tuple[str, int]
PRESETS = ("pendulum", "lunarlander", "halfcheetah", "minatar")
OF_PRESETS = [("0.1.0", 2), ("gossip", 2), ("gossip", 8), ("gossip", 32), ("allreduce", 8), ("allreduce", 32)]
OF_SLOW = [("gossip", 2), ("gossip", 8), ("gossip", 32), ("allreduce", 32), (PEER, 32)]
UNTUNED, OF_UNTUNED = ("acrobot", "invertedpendulum", "reacher"), [("gossip", 1), ("gossip", 4), ("gossip", 32)]
GAMES, OF_GAMES = ("pong", "breakout"), [("gossip", 2), ("gossip", 32)]
# By title: the key that is shown, its unit, the tasks and the methods.
TABLES = {
    "seconds to the threshold": ("seconds", 1, ("slow", "straggler"), OF_SLOW),
    "thousand steps": ("steps", 1000, PRESETS, OF_PRESETS),
    "processor seconds of a rank": ("rank_cpu_s", 1, PRESETS, OF_PRESETS),
    "thousand steps, untuned": ("steps", 1000, UNTUNED, OF_UNTUNED),
    "thousand steps, Atari": ("steps", 1000, GAMES, OF_GAMES),
}


def runs_of(rows: list[Row], task: str, cell: Cell) -> list[Row]:
    """Those of a method and a number of ranks, by seed."""
    found = [row for row in rows if (row["task"], row["method"], row["ranks"]) == (task, *cell)]
    return sorted(found, key=lambda row: row["seed"])


def table(rows: list[Row], title: str) -> str:
    """Markdown, with every seed."""
    key, unit, tasks, cells = TABLES[title]

    def shown(run: Row) -> str:
        return f"{run[key] / unit:.0f}" if run["reached"] else f"missed ({run['mean_return']:g})"

    lines = [[title, *(f"{task} ({TASKS[task].threshold:g})" for task in tasks)], ["---"] * (len(tasks) + 1)]
    for cell in cells:
        entries = [", ".join(map(shown, runs_of(rows, task, cell))) or "not run" for task in tasks]
        lines.append([f"{cell[0]} on {cell[1]}", *entries])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def refreshed(page: str, rows: list[Row]) -> str:
    """The page with current tables. Raises ValueError if it lacks one."""
    for title in TABLES:
        begin = page.index(f"| {title} |")
        page = page[:begin] + table(rows, title) + page[page.index("\n\n", begin) :]
    return page


def draw(rows: list[Row]) -> None:
    """Time to the threshold against ranks: a dot for each seed, and a line through the medians."""
    from matplotlib.figure import Figure

    figure = Figure((7, 3.6), layout="constrained")
    axes = figure.add_subplot(xscale="log", yscale="log", xlabel="ranks (subprocesses)", ylabel="minutes")
    for number, method in enumerate(("gossip", PEER)):
        minutes = {
            cell[1]: [run["seconds"] / 60 for run in runs_of(rows, "slow", cell) if run["reached"]]
            for cell in OF_SLOW
            if cell[0] == method
        }
        dots = [(ranks, value) for ranks, values in minutes.items() for value in values]
        axes.plot(*zip(*dots, strict=True), "os"[number], color=f"C{number}", label=method, alpha=0.7)
        axes.plot(list(minutes), [statistics.median(values) for values in minutes.values()], color=f"C{number}")
    for axis, ticks in ((axes.xaxis, [2, 4, 8, 16, 32]), (axes.yaxis, [2, 5, 10, 20, 40])):
        axis.set_ticks(ticks, list(map(str, ticks)))
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend(loc="lower left")
    axes.set_title("Time to a return of -250 on Pendulum, at a simulated 100 ms per step")
    figure.savefig(PAGE.with_name("time-to-threshold.png"), dpi=120)


if __name__ == "__main__":
    PAGE.write_text(refreshed(PAGE.read_text(), read_rows(RESULTS)))
    draw(read_rows(RESULTS))
