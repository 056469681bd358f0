"""What a simulator of several agents that share a policy offers to its vector environment."""

from __future__ import annotations

from typing import Any

import gymnasium

from gala_mpi.envs.spaces import Array

# In place of the observation of an agent that has terminated, or is away.
ABSENT = object()


class MultiAgentEnv(gymnasium.Env[Any, Any]):
    """Several agents, with the spaces of one. `reset_agents` and `step_agents` take the place of `reset` and `step`.

    Attributes:
        env: The simulator itself.
        names: All agents that may take part. Results are dicts by an agent's place in this list.
        present: The places of those that act next. The episode is over when there is none.
    """

    env: Any
    names: list[Any]
    present: list[int]

    def reset_agents(self, seed: int | None) -> dict[int, tuple[Any, Any]]:
        """Begin an episode; returns the observation and the info of each agent that is present."""
        raise NotImplementedError

    def step_agents(self, actions: Array) -> dict[int, tuple[Any, float, bool, bool, Any]]:
        """Take the `actions` (A, ...) of those present; returns what `step` would, for each agent that is concerned."""
        raise NotImplementedError

    def render(self) -> Any:
        """Return the picture of the whole environment."""
        return self.env.render()

    def close(self) -> None:
        """Close the environment."""
        self.env.close()
