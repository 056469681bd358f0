"""A run in plain text: a line of how it stands, and a table of its ranks."""

from __future__ import annotations

from collections.abc import Iterator

from gala_mpi.diagnostics.watch.view import RUNNING, Event, RankView, View, clock, number
from gala_mpi.units import legible, steps_of_budget

NAMES = ("rank", "state", "steps/s", "return", "staleness", "distance", "node")


def cells(rank: RankView) -> tuple[str, ...]:
    """Format a rank's line, in the order of NAMES."""
    return (
        str(rank.rank),
        rank.state,
        number(rank.steps_per_s),
        number(rank.mean_return, 2),
        number(rank.staleness),
        number(rank.distance, 3),
        rank.node,
    )


def status_line(view: View) -> str:
    """Say in one line how the run stands."""
    mean = legible(view.mean_return, 2, commas=False)
    returns_text = f"mean return {mean} over {view.episodes_text}" if view.episodes else "no episode since this start"
    running = sum(rank.state == RUNNING for rank in view.ranks)
    parts = [
        clock(view.time_s),
        view.state,
        steps_of_budget(view.steps, view.total_steps),
        *([] if view.over else [f"{number(view.steps_per_s)} steps/s", view.left_text]),
        returns_text,
        *([view.metrics_text] if view.metrics else []),
        *(
            []
            if view.over
            else [f"{running} of {len(view.ranks)} {'rank runs' if len(view.ranks) == 1 else 'ranks run'}"]
        ),
    ]
    return "  |  ".join(parts)


def event_lines(events: tuple[Event, ...]) -> Iterator[str]:
    """Yield a line for each event."""
    return (f"{clock(event.time_s)}  |  {event.text}" for event in events)


def table_lines(view: View) -> Iterator[str]:
    """Yield the run's state, its events, and a table of its ranks."""
    yield f"{view.name}: {view.task}"
    yield status_line(view)
    yield from event_lines(view.events)
    rows = [NAMES, *map(cells, view.ranks)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        texts = zip(NAMES, row, widths, strict=True)
        yield "  ".join(
            f"{text:{'<' if name in ('state', 'node') else '>'}{width}}" for name, text, width in texts
        ).rstrip()
