"""Plants of PC-Gym, controlgym and gym-electric-motor, with each package's own controller.

A package is imported only when its plant is made. PC-Gym and controlgym report their time limits as terminations, which
stays so. Cstr's length, the tracking reward, Cdr's action limit and the motor's time limit are our choices.
"""

from __future__ import annotations

import functools
import importlib
import sys
import warnings
from dataclasses import dataclass
from typing import Any
from unittest.mock import MagicMock

import gymnasium
import numpy as np
from gymnasium.wrappers import FlattenObservation, TimeLimit

from suite.plants import Array

Env = gymnasium.Env[Any, Any]
Step = tuple[Array, float, bool, bool, dict[str, Any]]

PROCESS_SAMPLES = 60
NMPC_HORIZON = 17
CDR = "convection_diffusion_reaction"
# The plant has no process noise, and a Kalman filter that believes so ignores its sensors.
ASSUMED_PROCESS_NOISE = 1e-3
MOTOR = "Cont-CC-PMSM-v0"
MOTOR_STEPS = 500
MOTOR_REFERENCES = 2


def package(name: str) -> Any:
    """Import a module, and undo what that does to the filters of warnings: controlgym makes errors of all."""
    with warnings.catch_warnings(action="ignore"):
        return importlib.import_module(name)


@dataclass(frozen=True)
class CaseStudy:
    """A model of PC-Gym. Each set point takes its values in turn, for equal times. Ranges are (low, high)."""

    model: str
    duration: float
    start: list[float]
    set_points: dict[str, list[float]]
    sensor_ranges: list[tuple[float, float]]
    action_ranges: list[tuple[float, float]]
    relative_noise: float

    def parameters(self) -> dict[str, Any]:
        """Return PC-Gym's parameters for a plant without noise that shows its state in its own units."""
        return {
            "model": self.model,
            "N": PROCESS_SAMPLES,
            "tsim": self.duration,
            "x0": np.array(self.start, float),
            "SP": {name: np.repeat(one, PROCESS_SAMPLES // len(one)) for name, one in self.set_points.items()},
            "o_space": dict(zip(("low", "high"), np.array(self.sensor_ranges, float).T, strict=True)),
            "a_space": dict(zip(("low", "high"), np.array(self.action_ranges, float).T, strict=True)),
            "normalise_a": True,
            "normalise_o": False,
            "integration_method": "casadi",
        }


CASE_STUDIES = {
    "cstr": CaseStudy(
        model="cstr",
        duration=26,
        start=[0.8, 330, 0.8],
        set_points={"Ca": [0.85, 0.9, 0.87]},
        sensor_ranges=[(0.7, 1), (300, 350), (0.8, 0.9)],
        action_ranges=[(295, 302)],
        relative_noise=0.001,
    ),
    "fourtank": CaseStudy(
        model="four_tank",
        duration=1000,
        start=[0.141, 0.112, 0.072, 0.42, 0.5, 0.2],
        set_points={"h3": [0.5, 0.1], "h4": [0.2, 0.3]},
        sensor_ranges=[(0, 0.5)] * 6,
        action_ranges=[(0.1, 10)] * 2,
        relative_noise=0.05,
    ),
}


class Process(gymnasium.Env[Array, Array]):
    """The cost is the squared error of the measured states, in units of their ranges.

    The sensors' noise is drawn here, since PC-Gym draws its own from NumPy's global generator whatever the seed.
    """

    def __init__(self, name: str) -> None:
        self._study = CASE_STUDIES[name]
        with warnings.catch_warnings(action="ignore"):
            self._plant = package("pcgym").make_env(self._study.parameters())
        self._states = self._plant.model.info()["states"]
        self._low, high = np.array(self._study.sensor_ranges).T
        self._span = high - self._low
        self.action_space = self._plant.action_space
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, self._low.shape, np.float64)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Array, dict[str, Any]]:
        super().reset(seed=seed)
        with warnings.catch_warnings(action="ignore"):
            return self._scaled(self._plant.reset()[0]), {}

    def step(self, action: Array) -> Step:
        measured, _, terminated, truncated, _ = self._plant.step(action)
        count = len(self._states)
        measured[:count] *= self.np_random.normal(1, self._study.relative_noise, count)
        cost = 0.0
        for name, targets in self._plant.SP.items():
            index = self._states.index(name)
            cost += ((measured[index] - targets[self._plant.t]) / self._span[index]) ** 2
        return self._scaled(measured), -float(cost), terminated, truncated, {}

    def _scaled(self, values: Array) -> Array:
        return np.asarray(2 * (values - self._low) / self._span - 1)


def cstr() -> Env:
    """Make a stirred reactor, whose cooling is to make a concentration follow its set point."""
    return Process("cstr")


def fourtank() -> Env:
    """Make four coupled tanks that two pumps feed. Two of the tanks have set points."""
    return Process("fourtank")


@functools.cache
def _nmpc_actions(name: str) -> list[Array]:
    """Run an episode. The oracle's own loop fails under today's NumPy, and begins with the last set point."""
    study = CASE_STUDIES[name]
    low, high = np.array(study.action_ranges).T
    make_env = package("pcgym").make_env
    actions: list[Array] = []
    with warnings.catch_warnings(action="ignore"):
        plant = make_env(study.parameters())
        mpc, _ = package("pcgym.oracle").oracle(make_env, study.parameters(), {"N": NMPC_HORIZON}).setup_mpc()
        set_points_at = mpc.p_fun
        mpc.p_fun = lambda _: set_points_at((max(plant.t, 1) + 0.5) * plant.dt)
        plant.reset()
        mpc.x0 = plant.state[: plant.Nx_oracle]
        mpc.set_initial_guess()
        while not plant.done:
            inputs = mpc.make_step(plant.state[: plant.Nx_oracle].copy()).ravel()
            actions.append(2 * (inputs - low) / (high - low) - 1)
            plant.step(actions[-1])
    return actions


class Nmpc:
    """PC-Gym's oracle knows the model and the true state. Only sensors are noisy, so it acts alike in all episodes."""

    case_study: str

    def __init__(self) -> None:
        self._actions = iter(_nmpc_actions(self.case_study))

    def __call__(self, observation: Array) -> Array:
        return np.asarray(next(self._actions))


class CstrNmpc(Nmpc):
    """The oracle of the stirred reactor."""

    case_study = "cstr"


class FourTankNmpc(Nmpc):
    """The oracle of the four tanks."""

    case_study = "fourtank"


class IndependentNoise(np.random.Generator):
    """controlgym's covariances are diagonal, and NumPy would factorise one of 256 x 256 in each step."""

    def multivariate_normal(self, mean: Array, cov: Array) -> Array:  # type: ignore[override]
        return np.asarray(self.normal(mean, np.diag(cov) ** 0.5))


class Cdr(gymnasium.Env[Array, Array]):
    """A convection-diffusion-reaction equation on 256 points, with 10 noisy sensors and 8 actuators."""

    def __init__(self) -> None:
        self._plant = package("controlgym").make(CDR, action_limit=1.0)
        self.action_space = self._plant.action_space
        self.observation_space = self._plant.observation_space

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Array, dict[str, Any]]:
        super().reset(seed=seed)
        self._plant.rng = IndependentNoise(self.np_random.bit_generator)
        return self._plant.reset()[0], {}

    def step(self, action: Array) -> Step:
        observation, reward, terminated, truncated, _ = self._plant.step(action)
        return observation, float(reward), bool(terminated), bool(truncated), {}


@functools.cache
def _lqg_design() -> Any:
    controlgym = package("controlgym")
    return controlgym.controllers.LQG(controlgym.make(CDR, process_noise_cov=ASSUMED_PROCESS_NOISE))


class Lqg:
    """controlgym's LQG for `Cdr`, which knows the plant's matrices. Its estimate starts at zero."""

    def __init__(self) -> None:
        self._design = _lqg_design()
        self._estimate = np.zeros(self._design.env.n_state)

    def __call__(self, observation: Array) -> Array:
        action: Array = self._design.select_action(self._estimate).clip(-1, 1)
        self._estimate = self._design.evolve_state_estimate(self._estimate, action, observation)
        return action


def _bare_motor() -> Any:
    return package("gym_electric_motor").make(MOTOR, visualization=()).unwrapped


def motor() -> Env:
    """Make a synchronous motor whose currents are to follow references. An over-current ends the episode."""
    return FlattenObservation(TimeLimit(_bare_motor(), MOTOR_STEPS))


class MotorPI:
    """gym-electric-motor's PI controller, which tunes itself from the motor's parameters."""

    def __init__(self) -> None:
        # The package imports these to draw diagrams, for which they need Qt and LaTeX.
        for part in ("", ".components", ".predefined_components"):
            sys.modules.setdefault(f"control_block_diagram{part}", MagicMock())
        kind = package("gem_controllers").GemController
        self._controller = kind.make(_bare_motor(), MOTOR, block_diagram=False, plot_references=False)
        self._controller.reset()

    def __call__(self, observation: Array) -> Array:
        state, references = np.split(observation, [-MOTOR_REFERENCES])
        return np.ravel(self._controller.control(state, references))
