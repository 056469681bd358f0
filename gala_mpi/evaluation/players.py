"""The evaluator, the plain case and the controllers that the options of `eval` or `evaluate` ask for."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch

from gala_mpi.control.controller_digests import check_unedited
from gala_mpi.control.policy_view import policy_spaces
from gala_mpi.envs.environments import Simulators
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.baseline_names import RANDOM
from gala_mpi.evaluation.baselines import Baseline, make_baseline
from gala_mpi.evaluation.episodes import laid_out, longest_episode
from gala_mpi.evaluation.evaluator import Case, Evaluator, Monitor, count_episodes
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.evaluation.policy import as_trained, make_again, site_of
from gala_mpi.evaluation.protocol import Job
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.runs.signals import compare_signals
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import kind_and_text


def episodes_in(job: Job, environment: EnvironmentConfig) -> int:
    """Return the number of episodes that each of the job's controllers plays in an environment."""
    options = job.options
    acts_randomly = RANDOM in options.baseline or bool(job.policies and not options.greedy)
    return count_episodes(environment, options.episodes, acts_randomly=acts_randomly)


def open_evaluator(
    job: Job,
    monitor: Monitor,
    *,
    rank: int = 0,
    ranks: int = 1,
    rendered: bool = False,
    borrowed: bool = False,
    has_further_cases: bool = False,
) -> tuple[Evaluator, Case]:
    """Make a rank's simulators, and return their evaluator and the job's plain case. Raises ConfigError.

    Args:
        job: What is to be played.
        monitor: Follows the evaluation.
        rank: This rank's number.
        ranks: The number of ranks, which share the cores.
        rendered: Whether the first simulator must give pictures.
        borrowed: Whether the environment is the caller's single instance, which stays in this process.
        has_further_cases: Whether the simulators will be made again even for a single controller.
    """
    options = job.options
    episodes = episodes_in(job, job.config.environment)
    environment = laid_out(job.config.environment, episodes, options.simulators)
    if borrowed:
        environment = replace(environment, simulators=1, workers=0, max_env_restarts=0)
    is_remade = len(job.players) > 1 or has_further_cases
    site = site_of(options.run, job.config, options.seed, rank * environment.simulators)
    with monitor.around_start():
        simulators = FreshSimulators(
            environment,
            len(os.sched_getaffinity(0)) if ranks == 1 else 1,
            # Constructors draw what they drew on rank 0 in training, whichever rank plays.
            stream=(job.config.run.seed, 0),
            site=replace(site, trained_run=options.run),
            rendered=rendered,
            kept=borrowed,
            find_masks=options.run is None and RANDOM in options.baseline,
            # A model that is used one at a time may allow no second instance in its process.
            own_process=is_remade and (options.simulators or job.config.environment.simulators) == 1,
        )
    max_steps = options.max_episode_steps or longest_episode(environment, simulators.current)
    evaluator = Evaluator(simulators, options.seed, monitor, greedy=options.greedy, is_untried=True)
    return evaluator, Case(environment, episodes, max_steps=max_steps)


def make_players(job: Job, simulators: Simulators, warn: Callable[[str], None]) -> list[Policy | Baseline]:
    """The job's `players` for new simulators, which get the run's layout but no reset. Raises UsageError."""
    # Sums in a fixed order: with more threads an episode could go another way.
    torch.set_num_threads(1)
    for warning in as_trained(simulators, job.config, job.layout):
        warn(warning)
    if job.options.run:
        for warning in compare_signals(simulators.chain.signals, job.options.run, "env"):
            warn(warning)
    seen, actions, count = simulators.observations, simulators.actions, simulators.count
    environment = job.config.environment
    if job.options.run and environment.base_controller:
        check_unedited(job.options.run, environment.base_controller)
    policies = [make_again(job.config, seen, actions, one) for one in job.policies]
    shown = policy_spaces(environment, seen, actions)[0]
    try:
        for policy in policies[:1]:
            row = np.clip(1, *shown.bounds).astype(shown.dtype).reshape(shown.shape)
            policy(torch.from_numpy(np.repeat(row[None], count, 0)))
    except (ValueError, RuntimeError, IndexError) as error:
        reason = f"it fails on a batch of {count} ({kind_and_text(error)}); change --episodes or --simulators"
        raise ConfigError.because("network", reason) from error
    return [*policies, *(make_baseline(name, seen, actions, count) for name in job.options.baseline)]
