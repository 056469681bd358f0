"""Makes the windows of --history for transitions that were stored without them, or with others."""

from __future__ import annotations

import numpy as np

from gala_mpi.control.history import History
from gala_mpi.envs.spaces import Array
from gala_mpi.runs.datasets.recording import AGENT_BITS
from gala_mpi.runs.datasets.spaces import Spaces


def episode_with_windows(rows: Array, spaces: Spaces) -> Array:
    """Convert the plain transitions (n,) of one episode, from its start, to rows of these `spaces`."""
    return rows if spaces.history is None else _with_windows(rows, np.arange(len(rows)), spaces, spaces.history)


def has_whole_window(ages: Array, history: History) -> Array:
    """Return whether the `ages` (n,) of known steps before each row determine its window, wherever its
    episode began.
    """
    return ages >= max(history.layout.changes, history.layout.actions)


def episode_starts(rows: Array, *, damaged: bool) -> Array:
    """Mark those of a file's rows (n,), sorted by trajectory and step, that surely begin an episode.

    `damaged` says that any gap in the steps may stand for lost rows.
    """
    same_agent = np.append(False, np.diff(rows["trajectory"]) == 0)
    follows = np.append(False, np.diff(rows["step"]) == 1)
    after_end = same_agent & np.roll(rows["terminated"] | rows["truncated"], 1)
    # A resumed run's simulators may continue their episodes.
    first_of_run = (rows["step"] == 1) & (rows["trajectory"] >> AGENT_BITS == 0)
    starts: Array = first_of_run | (after_end & (follows | (not damaged)))
    return starts


def file_with_windows(rows: Array, spaces: Spaces, *, damaged: bool) -> Array:
    """Convert the plain transitions (n,) of one file to rows of `spaces` with a history, in the same order.

    Where the start of an episode may be missing, the rows whose windows would reach back to it are left out. For
    `damaged`, see `episode_starts`.
    """
    history = spaces.history
    assert history is not None
    if not len(rows):
        return np.zeros(0, spaces.row)
    order = np.lexsort((rows["step"], rows["trajectory"]))
    rows = rows[order]
    same_agent = np.append(False, np.diff(rows["trajectory"]) == 0)
    follows = same_agent & np.append(False, np.diff(rows["step"]) == 1)
    starts_episode = episode_starts(rows, damaged=damaged)
    places = np.arange(len(rows))
    firsts = np.maximum.accumulate(np.where(follows & ~starts_episode, 0, places))
    ages = places - firsts
    known = starts_episode[firsts] | has_whole_window(ages, history)
    windowed: Array = _with_windows(rows, ages, spaces, history)[known]
    return windowed[np.argsort(order[known])]


def _with_windows(rows: Array, ages: Array, spaces: Spaces, history: History) -> Array:
    """Build the windows of `rows` (n,), each of which directly follows `ages` (n,) rows of its episode."""
    states = history.start(len(rows))
    # All rows run through the steps before them side by side. Earlier ones leave no trace in a window.
    for back in range(max(history.layout.changes, history.layout.actions), 0, -1):
        earlier = np.roll(rows, back)
        states = history.after(history.shown(states, earlier["observation"]), earlier["action"])
        states[ages < back] = 0
    windows = history.shown(states, rows["observation"])
    windowed = np.zeros(len(rows), spaces.row)
    for name in set(spaces.row.names or ()) - {"observation", "next_observation"}:
        windowed[name] = rows[name]
    windowed["observation"] = windows
    windowed["next_observation"] = history.shown(history.after(windows, rows["action"]), rows["next_observation"])
    return windowed
