"""Finds out whether two simulators disturb each other, as they do through a library's global variables.

Two instances are made only for this. The first repeats a few steps, without and then with the second stepping in
between. They share state if the second changes the result by far more than repeating does. So noise, unseeded starts
and a reset that restores too little are not taken for shared state, although they may hide it.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import time
import warnings
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from gala_mpi.envs.environments import RankSimulators, Simulators
from gala_mpi.envs.rows import RowVectorEnv
from gala_mpi.envs.seeding import keeping_globals
from gala_mpi.envs.spaces import Array

STEPS = 3
# A plant with dead time may start at rest. The trial then lasts until it moves, within these limits.
MOST_STEPS = 50
LONGEST_WAIT_S = 1.0
# A difference must show so often: an unseeded choice between two starts then passes for one in 1 of 2,000 trials.
CONFIRMATIONS = 10
ABOVE_NOISE = 10
# Sums in another order make no other episode. A share of the values' size.
ROUNDING = 1e-13
# In half ranges from the middle: the plant should not fail by it.
ACTION_SIZE = 0.25


def disturb_each_other(make: Callable[[int], RowVectorEnv]) -> bool:
    """Try whether one simulator changes another's episode. The global random generators stay as they were.

    A simulator that fails gives no evidence, and its error is left to the simulators that are made for real.

    Args:
        make: Makes simulator 0 or 1, as a vector of its own. Both are closed afterwards.
    """
    try:
        with keeping_globals(), _without_warnings(), contextlib.ExitStack() as opened:
            first = opened.enter_context(contextlib.closing(RankSimulators(make(0), scale_actions=True)))
            opening = _until_it_moves(first)
            steps = len(opening) - 1
            alone = [np.concatenate(opening), _replay(steps, first)]
            second = opened.enter_context(contextlib.closing(RankSimulators(make(1), scale_actions=True)))
            beside: list[Array] = []
            for _ in range(CONFIRMATIONS):
                beside.append(_replay(steps, first, second))
                if not _stand_apart(alone, beside):
                    return False
            return True
    except Exception as error:
        if isinstance(error.__cause__, KeyboardInterrupt):
            raise
        return False


@contextlib.contextmanager
def _without_warnings() -> Iterator[None]:
    """Drop the warnings of the block, since the real simulators will give them again."""
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(before)


def _until_it_moves(simulator: Simulators) -> list[Array]:
    """Return the numbers of a reset and of at least STEPS steps, up to one step after the first that differs."""
    calls = _opening(simulator, seed=0, sign=1)
    numbers = list(itertools.islice(calls, STEPS + 1))
    deadline_s = time.monotonic() + LONGEST_WAIT_S
    while np.array_equal(numbers[1], numbers[-2]) and len(numbers) <= MOST_STEPS and time.monotonic() < deadline_s:
        numbers.append(next(calls))
    return numbers


def _replay(steps: int, first: Simulators, second: Simulators | None = None) -> Array:
    """Return all numbers of the `first` simulator's opening `steps`, before each of which the `second` moves."""
    others = _opening(second, seed=1, sign=-1) if second else iter(())
    numbers = []
    for call, values in enumerate(itertools.islice(_opening(first, seed=0, sign=1), steps + 1)):
        numbers.append(values)
        if call < steps:
            # Drawing from the global generators is no fault, so the first must not notice it.
            with keeping_globals():
                next(others, None)
    return np.concatenate(numbers)


def _opening(simulator: Simulators, seed: int, sign: int) -> Iterator[Array]:
    """Yield the numbers (n,) of a reset and of each step. The `sign` chooses between two actions."""
    # It then pauses at the end of its episode, and spares a reset.
    simulator.pause(np.zeros(1, np.bool_))
    observations = simulator.reset(seed)
    yield observations.astype(np.float64).ravel()
    while True:
        step = simulator.step(_actions(simulator, observations, sign))
        observations = step.observations
        yield np.concatenate([observations.ravel(), step.rewards, step.over], dtype=np.float64)


def _actions(simulator: Simulators, observations: Array, sign: int) -> Array:
    """Return a policy's rows (agents, k): a little off the middle, or the first or the last choice that is allowed."""
    choices = simulator.actions.choices
    if not choices:
        return np.full((simulator.count, simulator.actions.count), sign * ACTION_SIZE, np.float32)
    width = sum(choices)
    preferences = np.tile(sign * np.arange(width, dtype=np.float64), (simulator.count, 1))
    if simulator.observations.inner is not None:
        preferences[observations[:, -width:] == 0] = -np.inf
    return np.stack([part.argmax(1) for part in np.split(preferences, np.cumsum(choices)[:-1], 1)], 1)


def _stand_apart(alone: Sequence[Array], beside: Sequence[Array]) -> bool:
    """Tell whether the two groups of replays differ far more from each other than within themselves."""
    within = [np.abs(one - other).sum() for group in (alone, beside) for one, other in itertools.combinations(group, 2)]
    between = [np.abs(one - other).sum() for one, other in itertools.product(alone, beside)]
    return bool(min(between) > ABOVE_NOISE * max(within) + ROUNDING * np.abs(alone[0]).sum())
