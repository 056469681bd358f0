"""The tasks with their budgets and scores, and the evaluation that all trainers share.

A change to a task or to the evaluation voids its stored results.
"""

from __future__ import annotations

import pkgutil
import shlex
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

from gala_mpi.envs.solvers.solver_env import SolverEnv
from gala_mpi.envs.solvers.solver_process import SolverProcess
from suite.plants import Array

FIRST_SEED = 10_000
# The program of each Fortran example, and its folder.
SOLVERS = {"ks": "kuramoto_sivashinsky", "film": "falling_film"}
DISCRETE = {"reservoirs", "acrobot", "lunarlander", "frozenlake"}


@dataclass(frozen=True)
class Task:
    """An environment with a budget of `steps`. Over so many `episodes`, `baseline` scores 0 and `reference` 1."""

    env: str
    steps: int
    episodes: int
    baseline: float
    reference: float
    held_out: bool = False
    init_from: str | None = None
    """The task on whose environment the policy is trained first."""
    prior_steps: int = 0
    """So many steps of an untrained policy are given to --replay-from."""
    mix_delay_s: float = 0.0
    """Each mix takes so much more processor time, as on a slow link."""
    first_seed: int = FIRST_SEED
    """That of the first evaluation episode."""
    agents: int = 1
    """In training, so many agents of a solver divide its sensors and actuators. Each one's step counts."""

    def score(self, mean_return: float) -> float:
        """Not clipped: below 0 is worse than the baseline."""
        return (mean_return - self.baseline) / (self.reference - self.baseline)

    def keywords(self, built: Path) -> dict[str, Any]:
        """What names the environment to `gala_mpi.train`. Solvers have been `built` in that folder."""
        if self.env in SOLVERS:
            words = [str(built / self.env / self.env), *(["agents"] if self.agents > 1 else [])]
            return {"env_command": shlex.join(words)}
        return {"env": self.env}

    def make(self, built: Path) -> gymnasium.Env[Any, Any]:
        """One instance."""
        if self.env in SOLVERS:
            return solver([str(built / self.env / self.env)])
        return pkgutil.resolve_name(self.env)() if ":" in self.env else gymnasium.make(self.env)


TASKS = {
    # The reference is the plant's `control`.
    "gantry": Task("suite.plants:Gantry", 60_000, 20, -63.802, -3.8374),
    "heater": Task("suite.plants:Heater", 30_000, 20, -1000.6, -108.76),
    "design": Task("suite.plants:Design", 10_000, 100, 89.351, 90),
    "reservoirs": Task("suite.plants:Reservoirs", 30_000, 1, -7427, -265.27),
    "springs": Task("suite.plants:Springs", 60_000, 20, -527.92, -41.722, held_out=True),
    # Each jet opposes its own sensor, with a gain of 2.
    "ks": Task("ks", 20_000, 10, -113.81, -7.3249),
    # 14 % of the uncontrolled cost, which the tuned PPO of the case's authors leaves after 200,000 steps.
    "film": Task("film", 50_000, 4, -1.9076, -0.26706),
    # Gymnasium's reward threshold.
    "acrobot": Task("Acrobot-v1", 30_000, 10, -500, -100),
    "lunarlander": Task("LunarLander-v3", 60_000, 10, -335.42, 200),
    "invertedpendulum": Task("InvertedPendulum-v5", 15_000, 5, 25.6, 950),
    "doublependulum": Task("InvertedDoublePendulum-v5", 60_000, 10, 94.108, 9100, held_out=True),
    "frozenlake": Task("FrozenLake-v1", 40_000, 100, 0.01, 0.7, held_out=True),
    "reacher": Task("Reacher-v5", 60_000, 20, -12.158, -3.75, held_out=True),
    # Round returns of a policy that swings up, runs or hops. Gymnasium has no threshold within reach of these budgets.
    "pendulum": Task("Pendulum-v1", 60_000, 20, -1066.5, -200),
    "halfcheetah": Task("HalfCheetah-v5", 60_000, 4, -0.11972, 1500),
    "hopper": Task("Hopper-v5", 60_000, 10, 149.2, 1000, held_out=True),
}
# Set aside until the model-based learner's defaults were final. They count towards no score of the suite.
FURTHER_TASKS = {
    "lander": Task("LunarLanderContinuous-v3", 60_000, 10, -118.16, 200, held_out=True),
    "swimmer": Task("Swimmer-v5", 60_000, 4, 2.921, 50, held_out=True),
}
# For ablations and other single experiments.
PROBES = {
    "timedheater": replace(TASKS["heater"], env="suite.probes:TimedHeater", baseline=10_999.4, reference=11_891.24),
    "noisyheater": Task("suite.probes:NoisyHeater", 15_000, 20, -1166.9, -478.22),
    "redesign": replace(TASKS["design"], env="suite.probes:Redesign", init_from="design"),
    "continuedpendulum": replace(TASKS["invertedpendulum"], init_from="invertedpendulum"),
    "cartpole": Task("CartPole-v1", 30_000, 10, 22, 475),
    "continuedcartpole": Task("CartPole-v1", 6000, 10, 22, 475, init_from="cartpole"),
    "continuedks": replace(TASKS["ks"], steps=5000, init_from="ks"),
    "replayedks": replace(TASKS["ks"], steps=5000, prior_steps=1500),
    # As many steps of the solver as the film has.
    "filmagents": replace(TASKS["film"], steps=250_000, agents=5),
    # Two of the real plants, whose packages they need. The budgets only give the ablations' shares a size.
    "cstr": Task("real_plants.outside:cstr", 100_000, 5, -0.5103, -0.11761),
    "cdr": Task("real_plants.outside:Cdr", 100_000, 20, -2518.4, -507.5),
    "walker": Task("Walker2d-v5", 60_000, 10, 90, 1000),
    "setpoint": Task("suite.probes:Setpoint", 4000, 50, -5 / 3, 0),
    "slowlink": Task("suite.probes:Setpoint", 1024, 50, -5 / 3, 0, mix_delay_s=0.002),
    "mountaincar": Task("MountainCar-v0", 80_000, 10, -200, -110),
    "corridor": Task("suite.probes:Corridor", 20_000, 1, 0, 1),
    "recall": Task("suite.probes:Recall", 2000, 20, -8, 0),
}
TASKS_AND_PROBES = TASKS | FURTHER_TASKS | PROBES


def solver(words: list[str]) -> gymnasium.Env[Any, Any]:
    """A solver's process as an environment."""
    return SolverEnv(SolverProcess(words, 600), 0, 0, b".")


def _actions(task: Task, act: Callable[[Array], Any], seen: Array) -> Any:
    if task.agents == 1:
        return act(seen)
    return np.reshape(act(seen.reshape(len(seen) * task.agents, -1)), (len(seen), -1))


def evaluate(task: Task, built: Path, act: Callable[[Array], Any]) -> float:
    """The mean return of the task's whole episodes, from fixed seeds. `act` maps observations (N, ...) to N actions.

    An episode that has ended keeps its row, so that `act` can carry a state for each.
    """
    with ExitStack() as stack:
        envs = [stack.enter_context(task.make(built)) for _ in range(task.episodes)]
        seen = [env.reset(seed=seed)[0] for seed, env in enumerate(envs, task.first_seed)]
        running = list(range(task.episodes))
        total = 0.0
        while running:
            actions = list(_actions(task, act, np.array(seen)))
            for index in list(running):
                observation, reward, terminated, truncated, _ = envs[index].step(actions[index])
                total += float(reward)
                if terminated or truncated:
                    running.remove(index)
                else:
                    seen[index] = observation
    return total / task.episodes


def baseline(task: Task, built: Path) -> float:
    """Measure the return of no control, or of random play where actions are discrete."""
    with task.make(built) as env:
        space = env.action_space
    space.seed(0)
    idle = isinstance(space, gymnasium.spaces.Box)
    return evaluate(task, built, lambda seen: [0 * space.sample() if idle else space.sample() for _ in seen])
