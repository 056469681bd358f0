"""One episode, step by step: what each agent saw, did and got. Local."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.signals import Signals

# Of an observation: a whole flow field in each step would fill the memory, and no table or plot could show it.
MOST_OBSERVATIONS = 1000


@dataclass
class Trajectory:
    """The steps of the first simulator, in the environment's units. Images and action masks are left out.

    Each of `steps` is (agents, observations + actions + 1), float64: the observation before the action, the action and
    its reward. The row of an agent that did not act is NaN. `left_out` counts the numbers beyond MOST_OBSERVATIONS.
    `signals` are what the environment declares; the names of `observations` and `actions` include their units.
    """

    observations: list[str]
    actions: list[str]
    agents: int
    columns: Array
    left_out: int
    steps: list[Array] = field(default_factory=list)
    signals: Signals = field(default_factory=Signals)

    @classmethod
    def of(cls, simulators: Simulators) -> Trajectory:
        """An empty one, with the names of these simulators' observations and actions."""
        seen = simulators.observations.unmasked
        columns = np.flatnonzero(np.concatenate([np.full(part.size, part.sides is None) for part in seen.parts]))
        kept = columns[:MOST_OBSERVATIONS]
        actions = [simulators.actions.signal(index).label for index in range(simulators.actions.count)]
        observations = [seen.element(column) for column in kept]
        left_out = len(columns) - len(kept)
        return cls(observations, actions, simulators.agents, kept, left_out, signals=simulators.chain.signals)

    def note(self, observations: Array, acting: Array, step: Step) -> None:
        """Add the `step` that followed `observations` (N, ...), in which the rows `acting` (N,) took part."""
        assert step.taken is not None
        seen, taken, paid = (
            values[: self.agents].reshape(self.agents, -1) for values in (observations, step.taken, step.rewards)
        )
        rows = np.concatenate([seen[:, self.columns], taken, paid], 1, dtype=np.float64)
        rows[~acting[: self.agents]] = np.nan
        self.steps.append(rows)
