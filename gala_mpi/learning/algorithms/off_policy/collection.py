"""How an off-policy rank steps its simulators, and when that leaves it time to learn.

Simulators in the rank's own process take turns with the learner. Workers and solvers compute while it learns, and each
gets its next action as soon as it is done. With a fixed replay ratio they step together, so timing decides nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Protocol, cast

from gala_mpi.envs.background import Background
from gala_mpi.envs.environments import Step
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.transitions import Transcriber, transition_type
from gala_mpi.learning.algorithms.base import Context
from gala_mpi.learning.algorithms.off_policy.heuristics import HEURISTICS
from gala_mpi.learning.policies.normalisation import NormalisedSimulators

# A rank with nothing to learn polls at this interval.
IDLE_S = 0.05


class Agent(Protocol):
    """What the collection asks of the algorithm."""

    def act(self, observations: Array) -> Array:
        """Choose actions (N, k) for raw observations (N, ...)."""

    def take_steps(self, steps: list[Step]) -> None:
        """Take the results of the groups of simulators that have finished a step."""

    def receive(self) -> None:
        """Take in the transitions that other ranks have sent."""

    def learn(self, has_time: Callable[[], bool]) -> None:
        """Take the gradient steps that are owed, and more while there is time."""


class Collection:
    """Steps the simulators with the `agent`'s actions, and lets it learn when there is time.

    Simulators in the rank's own process take turns with the learner. Workers and solvers compute while it learns, and
    each gets its next action as soon as it is done. With `in_lockstep` they step together, so timing decides nothing.
    """

    def __init__(self, context: Context, agent: Agent, *, in_lockstep: bool) -> None:
        normalised = cast(NormalisedSimulators, context.simulators)
        self._context = context
        self._agent = agent
        self._in_lockstep = in_lockstep
        self._locking = normalised.raw
        self._unattended = context.unattended or normalised.raw
        self.row_type = transition_type(normalised.observations, normalised.actions)
        # A run has set the transcriber that stores the transitions. Outside a run there is none.
        self._transcriber = self._unattended.transcriber or Transcriber(self.row_type, normalised.count)
        self._unattended.transcriber = self._transcriber

    @property
    def has_steps_under_way(self) -> bool:
        """Whether a worker or solver is still computing."""
        background = self._unattended.background
        return background is not None and bool(background.running)

    def step(self) -> None:
        """Complete a step of at least one group of simulators, and let the agent learn."""
        # The rows of groups that are still running mean nothing.
        actions = self._agent.act(self._transcriber.observations.copy())
        if background := self._unattended.background:
            self._step_overlapped(actions, background)
        else:
            self._step_in_turns(actions)
        self._context.loop.poll()

    def finish(self) -> None:
        """Wait for the steps that are under way, and hand them to the agent, which does not learn."""
        if background := self._unattended.background:
            while not background.ready(together=True):
                self._idle(background, together=True)
            self._agent.take_steps([step for _, step in background.collect()])

    def _step_in_turns(self, actions: Array) -> None:
        simulators = self._locking
        began_s = time.monotonic()
        steps = [simulators.step(actions[simulators.rows(group)], group) for group in range(len(simulators.groups))]
        ended_s = time.monotonic()
        learn_until_s = ended_s + HEURISTICS.spare_time_share * (ended_s - began_s)
        self._agent.take_steps(steps)
        self._agent.learn(lambda: time.monotonic() < learn_until_s)

    def _step_overlapped(self, actions: Array, background: Background[Step]) -> None:
        simulators = self._unattended
        for group in range(len(simulators.groups)):
            if group not in background.running:
                background.begin(group, partial(simulators.step, actions[simulators.rows(group)], group))

        def is_waiting() -> bool:
            return not background.ready(self._in_lockstep)

        self._agent.learn(is_waiting)
        while is_waiting():
            self._idle(background, together=self._in_lockstep)
            self._agent.receive()
            self._agent.learn(is_waiting)
        self._agent.take_steps([step for _, step in background.collect()])

    def _idle(self, background: Background[Step], *, together: bool) -> None:
        background.wait(together, IDLE_S)
        self._context.stopwatch.lap("emulator")
        self._context.loop.poll()
