"""What a run that has ended says: one row of numbers, from its folder alone.

mean_return          of the last 100 episodes of all ranks
explained_variance   median over ranks and the last tenth of their updates, as are the next two
entropy
update_norm
greatest_update      the greatest update_norm of the run
dead_units           mean over ranks of the share of units that are 0 whatever the policy sees, in the layer that has
                     most of them. A unit is a channel of a convolution, or one number of another layer, behind a ReLU
seconds              of training, without the starts

Of a run with a `level`, if the mean return of the last 100 episodes has come to it:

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
import statistics
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import peer
import torch
from torch import nn

from gala_analysis import ball, consensus, gradients
from gala_analysis.learning_curves import curve
from gala_analysis.runs import Run, read_run
from gala_mpi.diagnostics.topology.measures import gap_of
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.making import make_simulators
from gala_mpi.evaluation.options import RunOptions, configuration
from gala_mpi.evaluation.parameters import MEMBERS, find
from gala_mpi.evaluation.policy import make_again
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import BLOCK_SIZE, Player
from gala_mpi.runs.checkpoint import ranks_with_checkpoints

# A mean return is that of so many episodes.
EPISODES = 100
LAST = 0.1
# In which a unit must show that it lives, in each of BLOCK_SIZE episodes.
STEPS = 250


def measure(folder: Path, level: float | None = None) -> dict[str, float]:
    """The row of a run."""
    torch.set_num_threads(1)
    run = read_run(folder)
    updates, episodes = run.table("updates"), run.table("episodes").sort_values("time_s")
    last = updates[updates["update"] > (1 - LAST) * updates.groupby("rank")["update"].transform("max")]
    return {
        "mean_return": episodes["episode_return"].tail(EPISODES).mean(),
        **{name: last[name].median() for name in ("explained_variance", "entropy", "update_norm")},
        "greatest_update": updates["update_norm"].max(),
        "dead_units": dead_units(folder),
        "seconds": updates["time_s"].max(),
        **(of_ball(run) if run.size > 1 and run.setting("exchange") != "allreduce" else {}),
        **({} if level is None else to_level(whole_curve(run), level)),
        **(of_gradients(run) if run.size > 1 and run.rows(gradients.GRADIENTS) else {}),
    }


def measure_peer(folder: Path, level: float | None = None) -> dict[str, float]:
    """The row of a run of `peer`, with what its games tell."""
    games = pd.read_csv(folder / peer.GAMES)
    games["mean_return"] = games["episode_return"].rolling(EPISODES).mean()
    found = {"mean_return": games["episode_return"].tail(EPISODES).mean(), "seconds": games["time_s"].max()}
    return found | ({} if level is None else to_level(games, level))


def whole_curve(run: Run) -> pd.DataFrame:
    """The mean return after each episode, from the first full window on."""
    return curve(run, EPISODES, points=sys.maxsize)[EPISODES - 1 :]


def to_level(points: pd.DataFrame, level: float) -> dict[str, float]:
    """When a learning curve first came to a level; NaN if it never did."""
    there = points[points["mean_return"] >= level]
    return {"steps_to_level": there["agent_steps"].min(), "seconds_to_level": there["time_s"].min()}


def of_gradients(run: Run) -> dict[str, float]:
    """How alike the ranks' own gradients are."""
    found = gradients.measured(run)
    whole = found[found["ranks"] == run.size]
    cosines = whole["correlation"]
    return {"correlation": cosines.mean(), "correlation_error": cosines.sem(), "diversity": whole["diversity"].median()}


def of_ball(run: Run) -> dict[str, float]:
    """How far the ranks are apart, and how far they may be."""
    distances = consensus.distances(run)
    instants = consensus.by_instant(distances[distances["ranks"] == run.size]).astype(float)
    later = instants[len(instants) // 2 :].median()
    found = {"radius": later["greatest"], "bound": later["bound"], "expected": later["expected"]}
    found["radius_to_bound"] = (instants["greatest"] / instants["bound"].where(instants["bound"] > 0)).max()
    found["sure"] = float(distances["sure"].any())
    if rounds := ball.mixing(run.segments[-1]):
        period = np.eye(run.size)
        for weights in rounds:
            period = (weights.toarray() + np.diag(1 - weights.sum(axis=1))) @ period
        found["gap"] = gap_of(np.abs(np.linalg.eigvals(period)), len(rounds))
    return found


def dead_units(folder: Path) -> float:
    """The mean over the newest policies of all ranks; NaN if all diverged before they had a checkpoint."""
    if not ranks_with_checkpoints(folder):
        return math.nan
    config = configuration(RunOptions(folder))
    simulators = make_simulators(replace(config.environment, simulators=BLOCK_SIZE, simulator_groups=1, workers=0), 1)
    try:
        spaces = simulators.observations, simulators.actions
        policies = [make_again(config, *spaces, one) for one in find(folder, [MEMBERS], config)]
        return statistics.mean(share_of_dead(policy, simulators) for policy in policies)
    finally:
        simulators.close()


def share_of_dead(policy: Policy, simulators: Simulators) -> float:
    """The share in the layer that has most of them, while the policy plays; 0 if no layer has a ReLU."""
    alive: dict[nn.Module, torch.Tensor] = {}

    def note(layer: nn.Module, _inputs: object, outputs: torch.Tensor) -> None:
        # (N, C) or (N, C, H, W) to (C,).
        seen = (outputs > 0).transpose(0, 1).flatten(1).any(1)
        alive[layer] = alive[layer] | seen if layer in alive else seen

    for layer in policy.modules():
        if isinstance(layer, nn.ReLU):
            layer.register_forward_hook(note)
    player, observations = Player(policy, BLOCK_SIZE, 0, greedy=False), simulators.reset(0)
    for _ in range(STEPS):
        step = simulators.step(player.act(observations))
        observations = step.observations
        player.forget(step.over)
    return max((1 - float(units.float().mean()) for units in alive.values()), default=0.0)
