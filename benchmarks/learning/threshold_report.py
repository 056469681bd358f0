"""Refresh the tables of docs/results/learning.md from the runs of time_to_threshold.py.

python benchmarks/learning/threshold_report.py
"""

from __future__ import annotations

from time_to_threshold import HERE, RESULTS, TASKS, Row, read_rows

PAGE = HERE.parent.parent / "docs" / "results" / "learning.md"
Cell = tuple[str, int]
GOSSIP = [("gossip", 2), ("gossip", 32)]
BOTH = [*GOSSIP, ("allreduce", 32)]
# By title: the key that is shown, its unit, the tasks and the methods.
TABLES = {
    "thousand steps, Atari": ("steps", 1000, ("pong", "breakout"), GOSSIP),
    "thousand steps": ("steps", 1000, ("lunarlander", "halfcheetah", "minatar"), BOTH),
    "seconds": ("seconds", 1, ("slow", "straggler"), BOTH),
}


def runs_of(rows: list[Row], task: str, cell: Cell) -> list[Row]:
    """Those of a method and a number of ranks, by seed."""
    found = [row for row in rows if (row["task"], row["method"], row["ranks"]) == (task, *cell)]
    return sorted(found, key=lambda row: row["seed"])


def table(rows: list[Row], title: str) -> str:
    """Markdown, with every seed."""
    key, unit, tasks, cells = TABLES[title]

    def shown(run: Row) -> str:
        return f"{run[key] / unit:,.0f}" if run["reached"] else f"missed ({run['mean_return']:g})"

    lines = [[title, *(f"{task}, to a return of {TASKS[task].threshold:,g}" for task in tasks)]]
    lines.append(["---"] * (len(tasks) + 1))
    for cell in cells:
        entries = ["; ".join(map(shown, runs_of(rows, task, cell))) or "not run" for task in tasks]
        lines.append([f"{cell[0]}, {cell[1]} ranks", *entries])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def refreshed(page: str, rows: list[Row]) -> str:
    """The page with current tables. Raises ValueError if it lacks one."""
    for title in TABLES:
        begin = page.index(f"| {title} |")
        page = page[:begin] + table(rows, title) + page[page.index("\n\n", begin) :]
    return page


if __name__ == "__main__":
    PAGE.write_text(refreshed(PAGE.read_text(), read_rows(RESULTS)))
