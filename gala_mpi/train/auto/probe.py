"""A short trial of one simulator before a run begins. Its steps are neither learned from nor counted."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from gala_mpi.control.policy_view import policy_view
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import make_simulators
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.keywords import keyword
from gala_mpi.train.auto.rule import Behaviour
from gala_mpi.user_code import EndedProgramError, one_line

# The trial ends at whichever comes first.
MOST_STEPS = 400
LONGEST_S = 10.0
# In half ranges, around the middle or the base controller's action: about how the model-based learner begins.
ACTION_DEVIATION = 0.25


def make_probe(config: EnvironmentConfig) -> Simulators:
    """Make one simulator in a temporary folder, in a worker if training has any. Raises ConfigError."""
    recording = kind_of(config).traits.recording_keywords
    env_kwargs = tuple(text for text in config.env_kwargs if keyword(text)[0] not in recording)
    single = replace(config, simulators=1, simulator_groups=1, workers=min(config.workers, 1), env_kwargs=env_kwargs)
    # A simulator for evaluation gives no warnings. Those of training will.
    simulators = make_simulators(single, 1, site=Site(evaluation=True))
    simulators.checks.skip_bounds()
    return simulators


def run_probe(config: EnvironmentConfig, simulators: Simulators) -> Behaviour:
    """Take gentle random actions, which must be continuous and bounded. Raises ConfigError if the simulator fails.

    The first step is not timed: a solver may read its mesh or compile in it. Later resets count towards the steps.
    """
    view = policy_view(config, simulators)
    shape = MOST_STEPS, view.count, view.actions.count
    actions = np.random.default_rng(0).normal(0, ACTION_DEVIATION, shape).clip(-1, 1).astype(np.float32)
    longest = kind_of(config).describe().longest_episode
    terminations: list[int] = []
    ends_s: list[float] = []
    with _in_one_line(config.env):
        view.reset(0)
        for action in actions:
            step = view.step(action)
            ends_s.append(time.monotonic())
            for episode in step.episodes:
                longest = max(longest, episode.length)
                if step.terminated.any():
                    terminations.append(episode.length)
            if ends_s[-1] - ends_s[0] >= LONGEST_S:
                break
    # Many solvers terminate every episode at the same length, which is no fall.
    longest = max(longest, simulators.oldest_episode)
    step_s = (ends_s[-1] - ends_s[0]) / (len(ends_s) - 1) / view.count
    return Behaviour(step_s, falls=any(length < longest for length in terminations))


@contextmanager
def _in_one_line(env: str) -> Iterator[None]:
    try:
        yield
    except EndedProgramError:
        raise
    except Exception as error:
        reason = f"{env} failed in the trial of --algorithm auto ({one_line(error)}); examine it with gala-mpi check"
        raise ConfigError.because("env", reason) from error
