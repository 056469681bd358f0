"""Assembly of what computes: the network and its statistics, the precision, and the algorithm's start."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import numpy as np
import torch

from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import refused
from gala_mpi.envs.seeding import seeds_of
from gala_mpi.errors import UsageError
from gala_mpi.gossip.moments import Moments
from gala_mpi.learning.algorithms.base import Algorithm, algorithm_class
from gala_mpi.learning.pixels.frames import normalise_frames, pixels_of
from gala_mpi.learning.pixels.precision import describe_precision, precision_for
from gala_mpi.learning.policies.networks import Policy, drawn_by, unused_settings
from gala_mpi.learning.policies.normalisation import moments_of, normalised
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.runs.run_folder import RunInfo
from gala_mpi.settings import TrainConfig
from gala_mpi.train.assembly.suitability import checked_network
from gala_mpi.train.coordination.cores import requested_threads
from gala_mpi.train.process_state import take_process_back
from gala_mpi.user_code import SimulatorError, kind_and_text

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)
T = TypeVar("T")
Networks = tuple[Policy, torch.nn.Module | None]


def set_up_process(config: TrainConfig, threads: int) -> None:
    """Set torch's threads, and restore what environments have changed in the process."""
    take_process_back()
    # Only networks for Atari's frames gain from more than one thread.
    has_frames = kind_of(config.environment).traits.frames_per_step
    torch.set_num_threads(requested_threads() or (threads if has_frames else 1))


def draw_networks(config: TrainConfig, simulators: Simulators) -> Networks:
    """Initialise the actor and the auxiliary networks on the CPU. Raises ConfigError."""
    # One stream for each use: parameters from the seed alone, simulators and actions by rank.
    algorithm = algorithm_class(config.learner.algorithm)
    generator = drawn_by(config.run.seed)
    actor = algorithm.make_actor(config, simulators.observations, simulators.actions, generator)
    if config.environment.base_controller:
        actor.zero_means(simulators.actions.count)
    return actor, algorithm.make_auxiliary(config, actor, generator)


def make_networks(config: TrainConfig, comm: Intracomm, simulators: Simulators) -> Networks:
    """Initialise the networks, which are the same on all ranks, and check a user's own. Collective."""

    def make() -> Networks:
        actor, auxiliary = draw_networks(config, simulators)
        return checked_network(config, actor, comm.rank), auxiliary

    policy, auxiliary = on_all_ranks(comm, lambda: within_memory(make))
    if comm.rank == 0 and (unused := unused_settings(config.policy, policy)):
        log.warning("%s: ignored because the network for an image has layers of its own", ", ".join(unused))
    return policy, auxiliary


def with_statistics(
    config: TrainConfig, simulators: Simulators, policy: Policy, info: RunInfo | None = None
) -> tuple[Simulators, Moments]:
    """Wrap the simulators in their normalisation, and return them with the algorithm's own running statistics.

    Args:
        config: The run's settings.
        simulators: The simulators as the policy sees them.
        policy: Gets the statistics of the pixels, if it normalises frames.
        info: The run, whose ranks then warn of outliers only once among them.

    Raises:
        ConfigError: The observations cannot be normalised as the settings ask.
    """
    pixels = pixels_of(config.environment, simulators.observations)
    means = algorithm_class(config.learner.algorithm).count_statistics(config, policy)
    history = HistoryLayout.of(config.environment, simulators.observations, simulators.actions)
    normalised_simulators = normalised(
        simulators, config.learner, pixels + means, lambda key: info is None or _is_first(info, key), history
    )
    own = moments_of(normalised_simulators).shape[1] - pixels - means
    _, of_pixels, of_layers = np.split(moments_of(normalised_simulators), [own, own + pixels], axis=1)
    if pixels:
        normalise_frames(policy, simulators.observations, of_pixels)
    return normalised_simulators, of_layers


def _is_first(info: RunInfo, key: str) -> bool:
    """Return whether this rank is the first of this segment to warn of `key`, by creating an empty file."""
    try:
        (info.folder / f".warned-of-{key}-{info.segment}").touch(exist_ok=False)
    except OSError as error:
        return not isinstance(error, FileExistsError)
    return True


def choose_precision(
    config: TrainConfig, comm: Intracomm, algorithm: Algorithm, device: torch.device
) -> tuple[torch.dtype, list[str]]:
    """Return the number format of this rank's network, with a line on all ranks' if it was open. Collective.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        algorithm: Times its network in bfloat16.
        device: The device of the network.
    """
    if config.learner.precision != "auto":
        return getattr(torch, config.learner.precision), []
    speed = on_all_ranks(comm, lambda: within_memory(algorithm.speed_of_bfloat16) if device.type == "cpu" else None)
    return precision_for(speed), [describe_precision(comm.allgather(speed))]


def start_algorithm(
    config: TrainConfig, algorithm: Algorithm, stream: list[int], device: torch.device, dtype: torch.dtype
) -> None:
    """Have the algorithm begin an episode in every simulator. Raises ConfigError if one cannot begin.

    Args:
        config: The run's settings.
        algorithm: The algorithm, not yet started.
        stream: The entropy from which the seeds of the simulators and of the actions are derived.
        device: The device on which actions are sampled.
        dtype: The precision in which the network computes.
    """
    seed, action_seed = seeds_of(stream)
    with refused(config.environment.env):
        within_memory(lambda: algorithm.start(seed, torch.Generator(device).manual_seed(action_seed), dtype))


def within_memory(make: Callable[[], T]) -> T:
    """Call `make`, and turn a lack of memory into a UsageError."""
    try:
        return make()
    except SimulatorError:
        # Its text may speak of memory too, and is the environment's.
        raise
    except (MemoryError, RuntimeError) as error:
        # torch has no exception of its own for it.
        if isinstance(error, RuntimeError) and not re.search("memory|too large|overflow", str(error)):
            raise
        reason = kind_and_text(error)
        raise UsageError(
            f"a rank's network and rollouts do not fit in memory ({reason}); fix: smaller --hidden, "
            "--simulators or --rollout-steps"
        ) from error
