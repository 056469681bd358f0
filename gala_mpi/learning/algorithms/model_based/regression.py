"""Least squares in closed form, for the simple part of the model. All is computed in float64."""

from __future__ import annotations

import torch

from gala_mpi.learning.algorithms.model_based.heuristics import HEURISTICS

# The candidates for the ridge penalty, for each row and on standardised inputs.
PENALTIES = torch.logspace(-6, 1, 15, dtype=torch.float64)
# Cross-validation charges so much for a degree of freedom, as 1 often overfits (Kim and Gu 2004).
FREEDOM_COST = 1.4
# Huber's loss is linear beyond this many median absolute residuals.
HUBER_CORNER = 3.0
# A normal prior on a logit's coefficients keeps its rise gentle where the data separate, so that it has a gradient.
LOGIT_PENALTY = 1.0
NEWTON_STEPS = 12
LEAST_DEVIATION = 1e-5
TINY = 1e-9


def ridge(
    inputs: torch.Tensor, targets: torch.Tensor, spreads: torch.Tensor | None = None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Fit `targets` (n, K) as a linear function of `inputs` (n, F). Return its weight (K, F) and bias (K,), float32.

    Generalised cross-validation chooses each target's penalty. Further passes clip the residuals, which tends to
    Huber's estimate, so that rare jumps do not bend the fit. `spreads` (n,) are the relative sizes of the rows' errors,
    where those differ. Without rows the function is 0.
    """
    if not len(inputs):
        return torch.zeros(targets.shape[1], inputs.shape[1]), torch.zeros(targets.shape[1])
    weights = torch.ones(len(inputs)).double() if spreads is None else spreads.double() ** -2
    weights /= weights.mean()
    roots = weights.sqrt()[:, None]
    standard, centres, factors = _standardised(inputs, weights)
    variances, axes = torch.linalg.eigh(weights * standard.T @ standard / len(inputs))
    components = standard @ axes

    targets = clipped = targets.double()
    for _ in range(1 + HEURISTICS.robust_passes):
        means = weights @ clipped / len(inputs)
        coefficients = _shrunk(roots * components, variances.clamp(min=0), roots * (clipped - means))
        fitted = components @ coefficients + means
        residuals = targets - fitted
        corner = HUBER_CORNER * (roots * residuals).abs().median(0).values / roots
        clipped = fitted + residuals.clamp(-corner, corner)
    weight = (axes @ coefficients).T * factors
    return weight.float().contiguous(), (means - weight @ centres).float()


def _shrunk(components: torch.Tensor, variances: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the coefficients (F, K) of uncorrelated components (n, F), at the best penalty for each centred target."""
    count = len(components)
    covariances = components.T @ targets / count
    inverses = 1 / (variances + PENALTIES[:, None])
    shares = variances * inverses
    errors = targets.square().mean(0) - (inverses * (2 - shares)) @ covariances.square()
    spare_share = (1 - FREEDOM_COST * (1 + shares.sum(1, keepdim=True)) / count).clamp(min=TINY)
    best = (errors.clamp(min=TINY) / spare_share.square()).argmin(0)
    return inverses[best].T * covariances


def logistic(inputs: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Fit the logit of one target (n, 1) of zeros and ones by Newton's method. Returns what `ridge` does."""
    standard, centres, factors = _standardised(inputs, torch.ones(len(inputs)).double())
    standard = torch.cat([standard, torch.ones(len(standard), 1)], 1)
    prior = LOGIT_PENALTY * torch.eye(standard.shape[1], dtype=torch.float64)
    coefficients = torch.zeros(standard.shape[1], 1, dtype=torch.float64)
    for _ in range(NEWTON_STEPS):
        chances = (standard @ coefficients).sigmoid()
        gradient = standard.T @ (chances - targets) + prior @ coefficients
        hessian = standard.T @ (chances * (1 - chances) * standard) + prior
        step = torch.linalg.solve(hessian, gradient)
        coefficients -= step / step.abs().max().clamp(min=1)
    weight = coefficients[:-1].T * factors
    return weight.float(), (coefficients[-1] - weight @ centres).float()


def _standardised(inputs: torch.Tensor, weights: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return (inputs - centres) * factors, the weighted centres and the factors. A constant input has the factor 0."""
    inputs = inputs.double()
    centres = weights @ inputs / weights.sum()
    deviations = inputs.std(0, correction=0)
    factors = torch.where(deviations > LEAST_DEVIATION, 1 / deviations, 0)
    return (inputs - centres) * factors, centres, factors
