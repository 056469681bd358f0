"""Before a GPU trains, it must repeat an update of the CPU.

Both make a short update of the run's own algorithm and network, from the same parameters and random numbers.
"""

from __future__ import annotations

import gc
import logging
from contextlib import closing
from dataclasses import replace

import torch

from gala_mpi.envs.environments import RankSimulators, Simulators
from gala_mpi.envs.random_env import RandomEnv
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.learning.algorithms.base import Context, algorithm_class
from gala_mpi.learning.policies.model import Model
from gala_mpi.settings import TrainConfig
from gala_mpi.train.assembly.model import draw_networks, with_statistics
from gala_mpi.train.process_state import kept_generators
from gala_mpi.user_code import kind_and_text

SIMULATORS = 4
STEPS = 5
RATE = 1e-3
# Of the CPU's norm. Convolutions in TF32 switch some ReLUs, and a first step goes by little but the gradient's signs.
TOLERANCES = {"gradient": 0.1, "change of the parameters": 0.4}
OF_TENSOR = 0.5
# Rounding may also tip the choice of an action, but hardly with both.
SEEDS = (1, 2)
log = logging.getLogger(__name__)


def update_fault(config: TrainConfig, like: Simulators, device: torch.device) -> str | None:
    """Compare a short update on `device` with the CPU's, from the same parameters and random numbers.

    Returns what is wrong as the end of a sentence, or None. The simulators `like` give only the spaces.
    """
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


def _difference(actual: list[torch.Tensor], expected: list[torch.Tensor]) -> str | None:
    checks = [*TOLERANCES.items(), *[("gradient of one tensor", OF_TENSOR)] * (len(expected) - len(TOLERANCES))]
    for (name, tolerance), own, right in zip(checks, actual, expected, strict=True):
        error = (own - right).norm()
        norm = right.norm()
        if name not in TOLERANCES:
            # A gradient that should be zero is all rounding.
            norm = norm.clamp(min=1e-3 * expected[0].norm())
        if norm.isfinite() and not error <= tolerance * norm:
            how = f"differs from the CPU's by {error / norm:.0%}" if error.isfinite() else "is not finite"
            return f"gives a {name} that {how}"
    return None


def trial_update(config: TrainConfig, like: Simulators, device: torch.device, seed: int) -> list[torch.Tensor]:
    """Make one short update on random observations, and return its results as float64 on the CPU.

    Args:
        config: The run's settings.
        like: Simulators with the run's spaces.
        device: Where the update is computed.
        seed: Fixes the observations and the actions.

    Returns:
        The flat gradient, the change of the flat parameters, and then the gradient of each tensor.
    """
    learner = replace(config.learner, rollout_steps=STEPS, epochs=1, minibatches=1, learning_rate_warmup=0)
    # A flat critic would leave its hidden layers without a gradient.
    config = replace(config, learner=learner, policy=replace(config.policy, initial_value_gain=1.0))
    vector = SerialVectorEnv([lambda: RandomEnv(like.observations, like.actions)] * SIMULATORS)
    with kept_generators(), closing(RankSimulators(vector)) as simulators:
        simulators.checks.skip_bounds()
        model = Model(*draw_networks(config, simulators), device)
        normalised_simulators, statistics = with_statistics(config, simulators, model.actor)
        context = Context(
            config, ranks=1, model=model, simulators=normalised_simulators, statistics=statistics, rate=lambda: RATE
        )
        algorithm = algorithm_class(learner.algorithm)(context)
        before = model.flat.data.clone()
        algorithm.start(SIMULATORS * seed, torch.Generator().manual_seed(seed), torch.float32)
        algorithm.advance(0.0, measure=False)
    return [
        values.cpu().double()
        for values in (model.flat.grad, model.flat.data - before, *model.flat.by_name(model.flat.grad).values())
    ]
