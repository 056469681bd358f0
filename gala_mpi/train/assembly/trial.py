"""Before a GPU trains, it must repeat an update of the CPU. Local.

Both make a short update of the run's own algorithm and network, from the same parameters and random numbers.
"""

from __future__ import annotations

import gc
import logging
from contextlib import closing
from dataclasses import replace

import torch

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.random_env import RandomEnv
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.learning.algorithms.base import Context, algorithm_class
from gala_mpi.learning.policies.model import Model
from gala_mpi.settings import TrainConfig
from gala_mpi.train.assembly.model import draw_networks, with_statistics
from gala_mpi.train.process_state import kept_generators
from gala_mpi.user_code import kind_and_text

SIMULATORS, STEPS, RATE = 4, 5, 1e-3
# Of the CPU's norm. Convolutions in TF32 switch some ReLUs, and a first step goes by little but the gradient's signs.
TOLERANCES = {"gradient": 0.1, "change of the parameters": 0.4}
OF_TENSOR = 0.5
# Rounding may also tip the choice of an action, but hardly with both.
SEEDS = (1, 2)
log = logging.getLogger(__name__)


def update_fault(config: TrainConfig, like: Simulators, device: torch.device) -> str | None:
    """What is wrong with an update on `device`, as the end of a sentence; None if nothing is. `like` has the spaces."""
    fault = None
    for seed in SEEDS:
        try:
            expected = trial_update(config, like, torch.device("cpu"), seed)
        except Exception as error:
            log.warning("%s is not checked, as the CPU fails on random observations (%s)", device, kind_and_text(error))
            return None
        try:
            fault = _difference(trial_update(config, like, device, seed), expected)
            # Its graphs hold memory, and must not be freed within a later capture.
            gc.collect()
            torch.cuda.empty_cache()
        except Exception as error:
            return f"fails ({kind_and_text(error)})"
        if fault is None:
            break
    return fault


def _difference(found: list[torch.Tensor], expected: list[torch.Tensor]) -> str | None:
    checks = [*TOLERANCES.items(), *[("gradient of one tensor", OF_TENSOR)] * (len(expected) - len(TOLERANCES))]
    for (name, tolerance), own, right in zip(checks, found, expected, strict=True):
        error, norm = (own - right).norm(), right.norm()
        if name not in TOLERANCES:
            # A gradient that should be zero is all rounding.
            norm = norm.clamp(min=1e-3 * expected[0].norm())
        if norm.isfinite() and not error <= tolerance * norm:
            how = f"differs from the CPU's by {error / norm:.0%}" if error.isfinite() else "is not finite"
            return f"gives a {name} that {how}"
    return None


def trial_update(config: TrainConfig, like: Simulators, device: torch.device, seed: int) -> list[torch.Tensor]:
    """The gradient and the change of the parameters (n,), then the gradient of each tensor: float64 on the CPU."""
    learner = replace(config.learner, rollout_steps=STEPS, epochs=1, minibatches=1, learning_rate_warmup=0)
    # A flat critic would leave its hidden layers without a gradient.
    config = replace(config, learner=learner, policy=replace(config.policy, initial_value_gain=1.0))
    vector = SerialVectorEnv([lambda: RandomEnv(like.observations, like.actions)] * SIMULATORS)
    with kept_generators(), closing(Simulators(vector)) as simulators:
        simulators.checks.skip_bounds()
        model = Model(*draw_networks(config, simulators), device)
        shown, statistics = with_statistics(config, simulators, model.actor)
        context = Context(config, ranks=1, model=model, simulators=shown, statistics=statistics, rate=lambda: RATE)
        algorithm = algorithm_class(learner.algorithm)(context)
        before = model.flat.data.clone()
        algorithm.start(SIMULATORS * seed, torch.Generator().manual_seed(seed), torch.float32)
        algorithm.advance(0.0, measure=False)
    return [
        values.cpu().double()
        for values in (model.flat.grad, model.flat.data - before, *model.flat.by_name(model.flat.grad).values())
    ]
