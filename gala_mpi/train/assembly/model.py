"""Assembly of what computes: the network, its statistics and precision, and the collector of rollouts."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import numpy as np
import torch

from gala_mpi.config import TrainConfig
from gala_mpi.learning.algorithms.a2c.centring import Centring, means_of, rollout_weight
from gala_mpi.learning.algorithms.choice import sees_again
from gala_mpi.learning.envs.atari import is_atari
from gala_mpi.learning.envs.environments import Simulators
from gala_mpi.learning.envs.tasks import refused
from gala_mpi.learning.policies.frames import normalise_frames, pixels_of
from gala_mpi.learning.policies.networks import Policy, drawn_by, make_policy, unused_settings
from gala_mpi.learning.policies.normalisation import moments_of, normalised
from gala_mpi.learning.rollout.collector import Collector
from gala_mpi.learning.rollout.fused import Kernels
from gala_mpi.learning.rollout.precision import precision_for, speed_of_bfloat16, told
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.assembly.allocator import keep_freed_memory
from gala_mpi.train.assembly.suitability import checked_network
from gala_mpi.train.parts.preparation import (
    make_generator,
    seeds_of,
    take_process_back,
    threads_asked_for,
    within_memory,
)

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


def set_up_process(config: TrainConfig, threads: int, device: torch.device) -> None:
    """Set what holds for the whole process, and take back what environments have set."""
    take_process_back()
    if device.type == "cuda":
        # Streams and graphs are those of the current device.
        torch.cuda.set_device(device)
        # Of the ways to a gradient those that add in a fixed order: the same to the bit each time.
        torch.backends.cudnn.deterministic = True
        # What is left for a CPU are copies, and threads that wait for work take it from the simulators'.
        torch.set_num_threads(1)
    else:
        # The threads of a network for flat observations wait for each other longer than they compute.
        torch.set_num_threads(threads_asked_for() or (threads if is_atari(config.environment.env) else 1))


def make_network(config: TrainConfig, comm: Intracomm, simulators: Simulators, device: torch.device) -> Policy:
    """The policy, the same on all ranks. Collective."""
    # One stream for each use: parameters from the seed alone, simulators and actions by rank.
    shared = drawn_by(config.run.seed)

    def make() -> Policy:
        made = make_policy(config.policy, simulators.observations, simulators.actions, shared)
        return checked_network(config, made, comm.rank).to(device)

    policy = on_all_ranks(comm, lambda: within_memory(make))
    if comm.rank == 0 and (unused := unused_settings(config.policy, policy)):
        log.warning("%s: ignored because the network for an image has layers of its own", ", ".join(unused))
    return policy


def with_statistics(
    config: TrainConfig, simulators: Simulators, policy: Policy, ranks: int
) -> tuple[Simulators, Centring | None]:
    """What keeps the statistics that go with the parameters; the policy gets its part too. Raises ConfigError."""
    pixels, means = pixels_of(config.environment, simulators.observations), means_of(config.learner, policy)
    shown = normalised(simulators, config.learner, pixels + means)
    own = moments_of(shown).shape[1] - pixels - means
    _, of_pixels, of_layers = np.split(moments_of(shown), [own, own + pixels], axis=1)
    if pixels:
        normalise_frames(policy, simulators.observations, of_pixels)
    return shown, Centring(policy, of_layers, rollout_weight(config, ranks)) if means else None


def choose_precision(
    config: TrainConfig, comm: Intracomm, simulators: Simulators, device: torch.device
) -> tuple[torch.dtype, list[str]]:
    """The number format of this rank's network, and a line on what all ranks have chosen, if they have. Collective."""
    if config.learner.precision != "auto":
        return getattr(torch, config.learner.precision), []

    def trial() -> float:
        seen = simulators.observations
        policy = make_policy(config.policy, seen, simulators.actions, drawn_by(config.run.seed))
        blank = torch.from_numpy(np.zeros((simulators.count, *seen.shape), seen.dtype))
        return speed_of_bfloat16(policy, blank, several=sees_again(config.learner))

    speed = on_all_ranks(comm, lambda: within_memory(trial) if device.type == "cpu" else None)
    return precision_for(speed), [told(comm.allgather(speed))]


def make_collector(
    config: TrainConfig,
    simulators: Simulators,
    policy: Policy,
    stream: list[int],
    dtype: torch.dtype,
    stopwatch: Stopwatch,
    kernels: Kernels | None,
) -> Collector:
    """The collector, with a game begun in every simulator. Raises ConfigError if one cannot begin."""
    (seed, action_seed), steps = seeds_of(stream), config.learner.rollout_steps
    generator = make_generator(action_seed, next(policy.parameters()).device)
    images = any(part.sides for part in simulators.observations.parts)
    if images and generator.device.type == "cpu" and config.learner.algorithm == "ppo":
        keep_freed_memory()
    with refused(config.environment.env):
        several = sees_again(config.learner)
        return within_memory(
            lambda: Collector(
                simulators, policy, steps, seed, generator, stopwatch, dtype, several=several, kernels=kernels
            )
        )
