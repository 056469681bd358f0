"""A solver with several agents that share a policy. All act in every step, and their episodes end together."""

from __future__ import annotations

from typing import Any

from gala_mpi.envs.multi_agent import MultiAgentEnv
from gala_mpi.envs.solvers.solver_env import SolverEnv
from gala_mpi.envs.spaces import Array, SpaceError
from gala_mpi.settings import EnvironmentConfig


class SolverAgents(MultiAgentEnv):
    """The agents of `solver`, which share a policy. All act in every step, and their episodes end together.

    Raises SpaceError if the settings ask for what only a single agent can have.
    """

    def __init__(self, solver: SolverEnv, config: EnvironmentConfig) -> None:
        agents = solver.declared.agents
        if config.wrapper:
            raise SpaceError(
                f"a --wrapper serves one agent, but the solver has {agents}; move its work into the solver"
            )
        if config.action_masks:
            raise SpaceError("a solver gives no action masks; leave out --action-masks")
        self.env = solver
        self.names = list(range(agents))
        self.metadata = solver.metadata
        self.present = []
        self.observation_space = solver.observation_space
        self.action_space = solver.action_space

    def reset_agents(self, seed: int | None) -> dict[int, tuple[Any, Any]]:
        """Begin an episode, and return the observation and the info of each agent."""
        result = self.env.reset_all(seed)
        self.present = self.names
        return {place: (result.observations[place], _info(place, result.metrics)) for place in self.names}

    def step_agents(self, actions: Array) -> dict[int, tuple[Any, float, bool, bool, Any]]:
        """Take the `actions` (agents, ...), and return a step of each agent."""
        observations, rewards, terminated, truncated, metrics = self.env.step_all(actions)
        self.present = [] if terminated or truncated else self.names
        cut = truncated and not terminated
        return {
            place: (observations[place], rewards[place], terminated, cut, _info(place, metrics)) for place in self.names
        }


def _info(place: int, metrics: dict[str, float]) -> dict[str, float]:
    """Return an agent's info. The metrics are those of the whole solver, so the first agent carries them."""
    return {} if place else metrics
