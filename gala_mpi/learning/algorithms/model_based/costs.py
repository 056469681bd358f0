"""The simple part of the reward's model, in the form in which control engineers write their costs.

That is a sum of squares and absolute values of *terms*: the next sensors, the actions, their moves, and a few
differences of two sensors, such as a temperature and its set point. A term's *corner* is where it is 0 in the
environment's own units. There are n steps and K terms.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from gala_mpi.learning.algorithms.model_based.experience import Experience, tensor
from gala_mpi.learning.algorithms.model_based.heuristics import HEURISTICS
from gala_mpi.learning.algorithms.model_based.regression import logistic, ridge
from gala_mpi.learning.algorithms.model_based.world import CostCurves, Dynamics

Regression = Callable[[torch.Tensor, torch.Tensor], tuple[torch.Tensor, torch.Tensor]]

# A difference must explain this share of the variance that the other terms leave.
LEAST_EXPLAINED = 0.1
# Differences are judged on about this many steps, and only among this many sensors: the search grows with their square.
SCREENED_ROWS = 500
MOST_SCREENED_SENSORS = 40
# A reward within this many deviations of the best one is as good.
LEAST_SHORTFALL = 1e-3
ROUNDING_SHARE = 1e-6


def choose_terms(experience: Experience, plant: Dynamics, features: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the matrix (K, F) that makes the terms of `features` (n, F), and their corners (K,). Sensors are first."""
    layout = plant.layout
    sizes = [layout.size, layout.action_size, layout.observation_size]
    windows, actions, changes = torch.split(torch.eye(sum(sizes)), sizes, 1)
    sensors = plant.sensors_after(windows, changes).T
    rows = [sensors, actions.T]
    if layout.actions:
        rows.append((actions - windows[:, layout.action_columns][:, : layout.action_size]).T)
    mixing = torch.cat(rows)
    scales = experience.units.scales[: len(sensors)]
    corners = torch.zeros(len(mixing))
    corners[: len(sensors)] = tensor(-experience.units.centres[: len(sensors)] / scales)
    if not 2 <= len(sensors) <= MOST_SCREENED_SENSORS:
        return mixing, corners

    pairs = _differences(tensor(scales / scales.max()))
    pair_corners = pairs @ corners[: len(sensors)]
    sample = slice(None, None, -(-len(features) // SCREENED_ROWS))
    known = _shapes(features[sample] @ mixing.T, corners, experience.terminated[sample])
    distances = (features[sample] @ sensors.T @ pairs.T - pair_corners).abs()
    chosen = _most_telling(known, distances, experience.rewards[sample])
    return torch.cat([mixing, pairs[chosen] @ sensors]), torch.cat([corners, pair_corners[chosen]])


def _differences(scales: torch.Tensor) -> torch.Tensor:
    """Return a row (P, D) for each pair of sensors, which subtracts them in the environment's units."""
    first, second = torch.triu_indices(len(scales), len(scales), 1)
    raw = torch.diag(scales)
    return torch.nn.functional.normalize(raw[first] - raw[second], dim=1)


def _most_telling(known: torch.Tensor, distances: torch.Tensor, rewards: torch.Tensor) -> list[int]:
    """Choose among `distances` (n, P) one by one: that which, or whose square, explains most of what is left."""
    columns = torch.cat([distances, distances.square(), rewards[:, None]], 1).double()
    basis, _ = torch.linalg.qr(torch.cat([known, torch.ones(len(known), 1)], 1).double())
    left = columns - basis @ (basis.T @ columns)
    noise = ROUNDING_SHARE * columns.square().sum(0) + ROUNDING_SHARE
    chosen: list[int] = []
    for _ in range(HEURISTICS.most_differences):
        norms = (left.square().sum(0) + noise).sqrt()
        correlations = -(left[:, -1] @ left[:, :-1]) / (norms[-1] * norms[:-1])
        best = int(correlations.argmax())
        if not correlations[best] > LEAST_EXPLAINED**0.5:
            break
        chosen.append(best % distances.shape[1])
        direction = left[:, best] / norms[best]
        left = left - torch.outer(direction, direction @ left)
    return sorted(set(chosen))


def _shapes(terms: torch.Tensor, corners: torch.Tensor, terminated: torch.Tensor) -> torch.Tensor:
    """Return the columns (n, 3 K + 1) that `fit_costs` weighs. A corner outside the data has no kink."""
    is_inside = (terms < corners).any(0) & (terms > corners).any(0)
    return torch.cat([terms, terms.square(), is_inside * (terms - corners).abs(), terminated[:, None]], 1)


def best_and_shortfall(experience: Experience) -> tuple[float, float]:
    """Return the best reward, and by how much the others fall short of it in the median. Terminations are left out."""
    rewards = experience.ordinary_rewards
    shortfalls = rewards.max() - rewards
    shortfalls = shortfalls[shortfalls > LEAST_SHORTFALL]
    return float(rewards.max()), float(shortfalls.median()) if len(shortfalls) else LEAST_SHORTFALL


def fit_costs(terms: torch.Tensor, corners: torch.Tensor, experience: Experience) -> tuple[CostCurves, float]:
    """Fit the rewards. Return concave curves, which promise nothing far from the data, and a termination's extra."""
    count = len(corners)
    columns = _shapes(terms, corners, experience.terminated)
    best, typical_shortfall = best_and_shortfall(experience)
    # Weights that follow a step's own reward favour lucky steps, so a second fit takes them from the first.
    expected = torch.where(experience.terminated, best - typical_shortfall, experience.rewards)
    for _ in range(2):
        spreads = ((best - expected).clamp(min=0) + typical_shortfall) ** HEURISTICS.relative_errors
        weight, bias = _concave(partial(ridge, spreads=spreads), columns, experience.rewards, slice(count, -1))
        expected = columns[:, :-1] @ weight[:-1] + bias
    slopes, curvatures, kinks = weight[:-1].chunk(3)
    return CostCurves(slopes, curvatures, kinks, corners, bias), float(weight[-1])


def fit_hazard(terms: torch.Tensor, sensors: int, terminated: torch.Tensor) -> CostCurves:
    """Fit the logit of a termination as convex parabolas in the next sensors alone, which no action can fool."""
    slopes, curvatures, zeros = torch.zeros(3, terms.shape[1])
    if not terminated.any():
        return CostCurves(slopes, curvatures, zeros, zeros, 0.0)
    columns = torch.cat([terms[:, :sensors], terms[:, :sensors].square()], 1)
    weight, bias = _concave(logistic, columns, (~terminated).float(), slice(sensors, None))
    slopes[:sensors], curvatures[:sensors] = (-weight).chunk(2)
    return CostCurves(slopes, curvatures, zeros, zeros, -bias)


def _concave(fit: Regression, columns: torch.Tensor, targets: torch.Tensor, bent: slice) -> tuple[torch.Tensor, float]:
    """Fit without those of the `bent` columns that get a positive weight, until none does. Return weights and bias."""
    is_bent = torch.zeros(columns.shape[1], dtype=torch.bool)
    is_bent[bent] = True
    is_used = torch.ones_like(is_bent)
    while True:
        weight = torch.zeros(columns.shape[1])
        fitted, bias = fit(columns[:, is_used], targets[:, None])
        weight[is_used] = fitted[0]
        is_convex = is_bent & (weight > 0)
        if not is_convex.any():
            return weight, float(bias)
        is_used &= ~is_convex
