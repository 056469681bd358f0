"""The reward's formula in the model, where the environment knows one, and while stored rewards agree with it.

There are n transitions.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.reward_terms import KnownReward, Sensor, Term, leaves
from gala_mpi.envs.spaces import Actions, Array
from gala_mpi.learning.algorithms.model_based.experience import Experience, Units
from gala_mpi.learning.algorithms.model_based.program import RewardProgram, compile_term
from gala_mpi.learning.algorithms.model_based.world import RewardModel

# Windows may be rounded to float32, so a reward may be missed by this share of their deviation, plus this of its size.
TOLERANCE = 0.02
ROUNDING = 1e-5


class RewardFormula(NamedTuple):
    """The `program` of the whole reward or of some summands, in the units of one `Experience`.

    The plant has `failed` (n,) in some steps, which earn `failure_reward` on average instead.
    """

    program: RewardProgram
    is_whole: bool
    failed: torch.Tensor
    failure_reward: float

    def rest(self, experience: Experience, features: torch.Tensor) -> Experience:
        """Return the experience with the rewards that are left to learn. A failure says nothing of those."""
        rest = copy.copy(experience)
        rest.rewards = torch.zeros(len(experience))
        if not self.is_whole:
            left = experience.rewards - self.program.of(features)
            rest.rewards = torch.where(self.failed, left[~self.failed].median(), left)
        return rest

    def completed(self, of_rest: RewardModel, experience: Experience, headroom: float) -> RewardModel:
        """Return the model of the whole reward. It may exceed the best real one by `headroom`."""
        ordinary = experience.rewards - of_rest.final * experience.terminated
        lowest, highest = ordinary[~self.failed].aminmax()
        failing_share = float(self.failed.sum() / experience.terminated.sum().clamp(min=1))
        return of_rest._replace(
            program=self.program._replace(fallback=float(lowest)),
            gain=0.0 if self.is_whole else of_rest.gain,
            highest=float(highest) + headroom,
            final=of_rest.final + failing_share * self.failure_reward,
            forfeit=failing_share,
        )


class FormulaGuard:
    """Tries what is `known` of the reward on the data of each fit, and calls `warn` with a line if it is wrong."""

    def __init__(
        self, known: KnownReward | None, layout: HistoryLayout, actions: Actions, warn: Callable[[str], None]
    ) -> None:
        self._known = known
        self._layout = layout
        self._actions = actions
        self._warn = warn

    def formula_for(self, rows: Array, successors: Array, units: Units) -> RewardFormula | None:
        """Return the formula for transitions (n,) with these `successors`, if it may be used."""
        known = self._known
        if known is None or known.term is None:
            return None
        failed = rows["terminated"] & (rows["reward"] <= known.failure_reward)
        is_testable = ~failed & _has_predecessors(successors, _steps_back(known.term))
        if not is_testable.any():
            return None
        is_whole = not known.obstacle
        if is_whole and (fault := self._fault(known.term, rows[is_testable], units.reward)):
            self._warn(
                f"the reward is learned, as the task's formula {fault}; look for a --wrapper that changes "
                "observations, actions or rewards, or for transitions of another task"
            )
            return None
        program = compile_term(known.term, self._layout, self._actions, units)
        failure_reward = float(rows["reward"][failed].mean()) if failed.any() else 0.0
        return RewardFormula(program, is_whole, torch.from_numpy(failed), failure_reward / units.reward)

    def relabel(self, rows: Array) -> None:
        """Give another run's transitions (n,) a whole formula's rewards. A termination may be a failure, and stays."""
        known = self._known
        if known is not None and known.term is not None and not known.obstacle:
            computed = self._computed(known.term, rows)
            np.copyto(rows["reward"], computed, where=np.isfinite(computed) & ~rows["terminated"])

    def _fault(self, term: Term, rows: Array, deviation: float) -> str:
        """Say how the term misses a reward of the transitions, if it does."""
        layout = self._layout
        sensors = layout.observation_size
        if any(leaf.index >= (sensors if isinstance(leaf, Sensor) else layout.action_size) for leaf in leaves(term)):
            return "names a signal that the policy lacks"
        computed = self._computed(term, rows)
        agrees = np.isclose(computed, rows["reward"], ROUNDING, TOLERANCE * deviation)
        first = agrees.argmin()
        return (
            "" if agrees[first] else f"gives {computed[first]:.6g} for a step that earned {rows['reward'][first]:.6g}"
        )

    def _computed(self, term: Term, rows: Array) -> Array:
        layout = self._layout
        sensors = layout.observation_size
        windows = rows["observation"].astype(np.float64)
        changes = rows["next_observation"][:, :sensors] - windows[:, :sensors]
        centres = np.zeros(layout.size)
        centres[:sensors] = windows[:1, :sensors].sum(0)
        features = torch.from_numpy(np.hstack([windows - centres, self._actions.encode(rows["action"]), changes]))
        raw = Units(centres, np.ones(layout.size), np.ones(sensors), 1.0)
        computed: Array = compile_term(term, layout, self._actions, raw).values(features).numpy()
        return computed


def _steps_back(term: Term) -> int:
    """Return how many earlier steps a term reads. Before an episode's start, a window has 0 in their place."""
    return max([0, *(leaf.age - 1 if isinstance(leaf, Sensor) else leaf.age for leaf in leaves(term))])


def _has_predecessors(successors: Array, count: int) -> Array:
    """Return whether each transition (n,) directly follows `count` others."""
    continues = successors != np.arange(len(successors))
    follows = np.ones(len(successors), np.bool_)
    for _ in range(count):
        reached = successors[follows & continues]
        follows[:] = False
        follows[reached] = True
    return follows
