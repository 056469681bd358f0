"""The result of a game, from its run's folder alone. A mean return is that of the last 100 episodes of all ranks.

The curve has it after each twentieth of the budget that the run has taken. The measures are:

explained_variance   median over ranks and the last tenth of their updates, as are the next two
entropy
update_norm
greatest_update      the greatest update_norm of the run
seconds              of training, without the starts
starts               1, plus the number of resumes

With a `level`, if the mean return has come to it:

steps_to_level       of all ranks together, when it first did
seconds_to_level

Of several ranks with `sketch_gradients`:

correlation          the mean over the instants, as `gala-mpi-analysis gradients` measures it
correlation_error    the standard error of that mean, if the instants are independent
diversity            the median over the instants

Of several ranks that do not average their gradients:

radius               the greatest distance of a rank to the mean of all; median over the later half of the instants
                     at which all have drawn a sketch
bound, expected      the same median of the two lines that `gala-mpi-analysis consensus` draws
radius_to_bound      the greatest ratio of radius to bound, over all those instants: above 1 the bound does not hold
sure                 1 if the bound follows each message, 0 if it is an estimate
gap                  1 - sigma for each update, of the weights that the ranks have recorded
"""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from gala_analysis import ball, consensus, gradients, runs
from gala_analysis.learning_curves import total
from gala_mpi.diagnostics.topology_measures import gap_from_moduli
from suite.results import Run

EPISODES = 100
PARTS = 20
LAST_SHARE = 0.1


def measure_game(run: Run, folder: Path) -> Run:
    """Return the result of one of gala-mpi's runs."""
    stored = runs.read_run(folder)
    episodes = stored.table("episodes", ["time_s", "update", "episode_return"]).sort_values("time_s", kind="stable")
    episodes["agent_steps"] = total(stored, "agent_steps", episodes["time_s"].to_numpy(float))
    updates = stored.table("updates")
    last = updates[updates["update"] > (1 - LAST_SHARE) * updates.groupby("rank")["update"].transform("max")]
    measures = {name: last[name].median() for name in ("explained_variance", "entropy", "update_norm")}
    measures["greatest_update"] = updates["update_norm"].max()
    measures["seconds"] = updates["time_s"].max()
    measures["starts"] = len(stored.segments)
    if run.ranks > 1 and run.exchange != "allreduce":
        measures |= _measure_ball(stored)
    if run.ranks > 1 and stored.rows(gradients.GRADIENTS):
        measures |= _measure_gradients(stored)
    return with_episodes(run, episodes, measures)


def with_episodes(run: Run, episodes: pd.DataFrame, measures: dict[str, float]) -> Run:
    """Return a run's result, given time_s, agent_steps and episode_return of its episodes in their order."""
    returns = episodes["episode_return"].astype(float)
    marks = [run.budget * part // PARTS for part in range(1, PARTS + 1)]
    marks = [steps for steps in marks if steps <= run.steps]
    curve = [(steps, _rounded(returns[episodes["agent_steps"] <= steps].tail(EPISODES).mean())) for steps in marks]
    if run.procedure.level is not None:
        above = episodes[returns.rolling(EPISODES).mean() >= run.procedure.level]
        measures = measures | {"steps_to_level": above["agent_steps"].min(), "seconds_to_level": above["time_s"].min()}
    known = {name: number for name, value in measures.items() if (number := _rounded(value)) is not None}
    return replace(run, mean_return=_rounded(returns.tail(EPISODES).mean()), curve=curve, measures=known)


def _rounded(value: float) -> float | None:
    return float(f"{value:.5g}") if math.isfinite(value) else None


def _measure_gradients(stored: runs.Run) -> dict[str, float]:
    """Measure how alike the ranks' own gradients are."""
    instants = gradients.measured(stored)
    whole = instants[instants["ranks"] == stored.size]
    cosines = whole["correlation"]
    return {"correlation": cosines.mean(), "correlation_error": cosines.sem(), "diversity": whole["diversity"].median()}


def _measure_ball(stored: runs.Run) -> dict[str, float]:
    """Measure how far the ranks are apart, and how far they may be."""
    distances = consensus.distances(stored)
    instants = consensus.by_instant(distances[distances["ranks"] == stored.size]).astype(float)
    later = instants[len(instants) // 2 :].median()
    measures = {"radius": later["greatest"], "bound": later["bound"], "expected": later["expected"]}
    measures["radius_to_bound"] = (instants["greatest"] / instants["bound"].where(instants["bound"] > 0)).max()
    measures["sure"] = float(distances["sure"].any())
    if rounds := ball.mixing(stored.segments[-1]):
        period = np.eye(stored.size)
        for weights in rounds:
            period = (weights.toarray() + np.diag(1 - weights.sum(axis=1))) @ period
        measures["gap"] = gap_from_moduli(np.abs(np.linalg.eigvals(period)), len(rounds))
    return measures
