"""Solvers that compute at the same time: all get their request before any answer is awaited."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import gymnasium

from gala_mpi.envs.rows import Info, Stepped
from gala_mpi.envs.solvers.solver_agents import SolverAgents
from gala_mpi.envs.solvers.solver_env import SolverEnv
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.user_code import note_progress

# Wrappers with these methods pass each call on unchanged, and run no code of their own before it.
TRANSPARENT_STEPS = (gymnasium.Wrapper.step, gymnasium.ObservationWrapper.step, gymnasium.RewardWrapper.step)
TRANSPARENT_RESETS = (gymnasium.Wrapper.reset, gymnasium.ObservationWrapper.reset)


class SolverVectorEnv(SerialVectorEnv):
    """Solvers that compute at the same time: all get their request before any answer is awaited.

    Behind a wrapper that may change actions, they step one after the other. They reset one after the other behind a
    wrapper with a `reset` of its own, which may write the files of the next episode, and between episodes behind any
    wrapper, which may yet read the files of the last step.
    """

    def begin(self, indices: range, seeds: Sequence[int | None]) -> tuple[Array, Info]:
        """Begin an episode in these simulators."""
        solvers = self._solvers("reset", TRANSPARENT_RESETS)
        self._reset_together([(solver, seeds[index]) for index, solver in solvers.items() if index in indices])
        return super().begin(indices, seeds)

    def step(self, actions: Array) -> Stepped:
        """Take `actions` (N, ...), and begin a new episode where one ends."""
        solvers = self._solvers("step", TRANSPARENT_STEPS)
        for index, solver in solvers.items():
            solver.begin_step(actions[index * self.agents : (index + 1) * self.agents])
        if (ended := [index for index, solver in solvers.items() if self._finish(solver)]) and self.paused is None:
            bare = self._solvers("step", ())
            self._reset_together([(bare[index], None) for index in ended if index in bare])
        return super().step(actions)

    def last_words(self, index: int) -> str:
        """Quote the end of a solver's log, as a clause to append to an error about it."""
        env = self.envs[index]
        solver = env.env if isinstance(env, SolverAgents) else env.unwrapped
        return solver.channel.last_words() if isinstance(solver, SolverEnv) else ""

    def _reset_together(self, seeded: Sequence[tuple[SolverEnv, int | None]]) -> None:
        for solver, seed in seeded:
            solver.begin_reset(seed)
        for solver, _ in seeded:
            self._finish(solver)

    def _finish(self, solver: SolverEnv) -> bool:
        note_progress()
        return solver.finish()

    def _solvers(self, method: str, transparent: Collection[object]) -> dict[int, SolverEnv]:
        """Return, by index, the solvers whose wrappers all have a `transparent` method. A lone one overlaps with
        nobody.
        """
        solvers = {}
        for index, env in self.unpaused() if len(self.envs) > 1 else ():
            while isinstance(env, gymnasium.Wrapper) and getattr(getattr(env, method), "__func__", None) in transparent:
                env = env.env
            if isinstance(solver := env.env if isinstance(env, SolverAgents) else env, SolverEnv):
                solvers[index] = solver
        return solvers
