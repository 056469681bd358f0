"""The manual's tables on Atari and MinAtar, and on gossip against all-reduce."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import mean

import numpy as np

from suite.plants import Array
from suite.results import Run
from suite.tables.common import grouped, list_scores, markdown, matching, published, raw_file
from suite.tables.summaries import spread

METHODS = {"gossip": "gossip", "allreduce": "synchronous"}


def atari_returns(*values: float | None) -> str:
    """Return a cell with these returns, of which only the small ones have a decimal."""
    return "; ".join("no episode" if value is None else f"{value:,.{int(abs(value) < 100)}f}" for value in values)


def _spreads_table(runs: Sequence[Run], keys: dict[str, str], numbers: Sequence[str]) -> str:
    """Tabulate `numbers`, with a line for each combination of values. `keys` has the key of each leading column."""
    rows = [
        [*(METHODS.get(str(value), str(value)) for value in values), *(spread(group, name) for name in numbers)]
        for values, group in grouped(runs, *keys.values()).items()
    ]
    return markdown([*keys, *numbers], rows)


def time_to_level_table() -> str:
    """Tabulate the steps of the paper's method to a level on MinAtar Breakout, and how alike its gradients are."""
    numbers = ["steps_to_level", "mean_return", "correlation"]
    return _spreads_table(raw_file("time-to-level"), {"method": "exchange"}, numbers)


def uneven_steps_table() -> str:
    """Tabulate each seed's seconds and steps to the level and to the run's stop, if steps take uneven times."""
    rows = []
    for (exchange,), runs in grouped(raw_file("uneven-steps"), "exchange").items():
        numbers = (
            [run.get(name) for run in runs] for name in ("seconds_to_level", "steps_to_level", "seconds", "steps")
        )
        rows.append([METHODS[str(exchange)], *("; ".join(f"{one:,.0f}" for one in seeds) for seeds in numbers)])
    return markdown(["Exchange", "Seconds to a return of 4", "Steps", "Seconds to 4.5", "Steps"], rows)


def paper_rates_table() -> str:
    """Tabulate each seed's final return in the paper's ring and in synchronous A2C. The best mean of a row is bold."""
    runs = sorted(raw_file("paper-rates"), key=lambda run: (run.task, run.ranks))
    rates = sorted({run.get("learning_rate") for run in runs})
    rows = []
    for line in grouped(runs, "task", "ranks").values():
        returns = [_returns(matching(line, learning_rate=rate)) for rate in rates]
        best = returns.index(max(filter(None, returns), key=mean))
        cells = ["; ".join(f"{one:.1f}" for one in seeds) for seeds in returns]
        cells[best] = f"**{cells[best]}**"
        rows.append([_game(line[0].task), "synchronous" if line[0].ranks == 1 else "ring", *cells])
    return markdown(["Game", "Method", *map(str, rates)], rows)


def uneven_steps_race() -> list[str]:
    """Return the cells with each seed's seconds to the run's stop under gossip and all-reduce, with one slow rank."""
    sides = ((name, published("uneven-steps", exchange=exchange)) for exchange, name in METHODS.items())
    return [f"{name}: " + "; ".join(f"{run.get('seconds'):.0f}" for run in runs) for name, runs in sides]


def _game(task: str) -> str:
    return task.removeprefix("MinAtar/").removesuffix("-v1")


def rates_table() -> str:
    """Tabulate A2C's final returns on MinAtar, with its defaults and in the sweep of its rate."""
    runs = [*raw_file("rates"), *raw_file("minatar")]
    tasks = sorted({run.task for run in runs})
    rows = [
        [f"{steps:,}", *row]
        for (steps,), group in sorted(grouped(runs, "total_steps").items())
        for row in _rate_rows(group, tasks)
    ]
    return markdown(["Steps", "Job", "Rate, momentum", *map(_game, tasks), "Share (each seed)"], rows)


def _rate_rows(runs: Sequence[Run], tasks: Sequence[str]) -> Iterator[list[str]]:
    """Yield a row for each job and optimiser of one budget, with its share of the best synchronous row's returns.

    Only seeds that have all games count. The best row has the highest mean, once each game's returns are divided by
    their greatest.
    """
    # For each row, the returns (seeds, games).
    returns: dict[tuple[str, str], Array] = {}
    for group in sorted(grouped(runs, "ranks", "label").values(), key=lambda group: _rate_order(group[0])):
        seeds = [sorted(seed, key=lambda run: run.task) for seed in grouped(group, "seed").values()]
        if whole := [_returns(seed) for seed in seeds if len(seed) == len(tasks)]:
            returns[_rate_titles(group[0])] = np.array(whole)
    synchronous = np.array([own.mean(0) for (job, _), own in returns.items() if job == METHODS["allreduce"]])
    best = synchronous[(synchronous / synchronous.max(0)).mean(1).argmax()]
    for titles, own in returns.items():
        shares = (own / best).mean(1)
        each = f" ({list_scores(shares)})" if len(shares) > 1 else ""
        yield [*titles, *(f"{value:.1f}" for value in own.mean(0)), f"{shares.mean():.2f}{each}"]


def _rate_order(run: Run) -> tuple[bool, int, float, float]:
    """Put the sweep before the defaults, which set no rate."""
    settings = run.settings
    return "learning_rate" not in settings, run.ranks, settings.get("adam_beta1", 0), settings.get("learning_rate", 0)


def _rate_titles(run: Run) -> tuple[str, str]:
    """Name a run's job, and its optimiser's settings."""
    if "learning_rate" not in run.settings:
        return f"**gossip on {run.ranks}**", "default"
    job = METHODS["allreduce"] if run.ranks == 1 else f"no relay on {run.ranks}"
    return job, f"{run.get('learning_rate')}, {run.get('adam_beta1')}"


def epsilon_ball_table() -> str:
    """Tabulate the consensus distance in the paper's ring, with its bounds."""
    runs = published("epsilon-ball", exchange="gossip")
    return _spreads_table(runs, {"ranks": "ranks", "rate": "learning_rate"}, ["radius", "expected", "bound"])


def _returns(runs: Sequence[Run]) -> list[float]:
    return [np.nan if run.mean_return is None else run.mean_return for run in runs]
