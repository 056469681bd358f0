"""The policies and baselines of an evaluation, made for its simulators. Local."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import numpy as np
import torch

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.making import refused
from gala_mpi.envs.policy_view import policy_spaces
from gala_mpi.errors import ConfigError
from gala_mpi.inference.baselines import Baseline, make_baseline
from gala_mpi.inference.controller_digests import check_unedited
from gala_mpi.inference.deployed import deployed, under_limit
from gala_mpi.inference.episodes import AroundStep
from gala_mpi.inference.policy import as_trained, make_again
from gala_mpi.inference.protocol import Job
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.storage.signals import compare_signals
from gala_mpi.user_code import kind_and_text


def needs_own_process(job: Job, *, is_repeated: bool = False) -> bool:
    """Whether several players, or one repeatedly, are to use a model of which each process holds just one instance."""
    return (len(job.players) > 1 or is_repeated) and (job.options.simulators or job.config.environment.simulators) == 1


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
        check_unedited(job.options.run, environment.base_controller, warn)
    policies = [make_again(job.config, seen, actions, one) for one in job.policies]
    shown = policy_spaces(environment, seen, actions)[0]
    try:
        for policy in policies[:1]:
            row = np.clip(1, *shown.bounds).astype(shown.dtype).reshape(shown.shape)
            policy(torch.from_numpy(np.repeat(row[None], count, 0)))
    except (ValueError, RuntimeError, IndexError) as error:
        reason = f"it fails on a batch of {count} ({kind_and_text(error)}); change --episodes or --simulators"
        raise ConfigError.because("network", reason) from error
    players = [
        deployed(environment, policy, simulators, greedy=job.options.greedy, checked=True) for policy in policies
    ]
    baselines = [make_baseline(name, seen, actions, count) for name in job.options.baseline]
    return [*players, *(under_limit(environment, baseline, simulators) for baseline in baselines)]


def refusing_first_reset(env: str, around_step: AroundStep = contextlib.nullcontext) -> AroundStep:
    """`around_step`, under which an environment that cannot even begin raises ConfigError."""
    first = [refused(env)]

    @contextlib.contextmanager
    def around(steps: int) -> Iterator[None]:
        with first.pop() if first else contextlib.nullcontext(), around_step(steps):
            yield

    return around
