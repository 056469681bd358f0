"""Checks at the start of a run for environments and networks that would train to a silently wrong result.

A new run is refused. A resumed one gets a warning instead: what is stored must stay usable.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.config import TrainConfig
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.faint_signals import ShownSignals, has_numbers
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import adopt, layout_of
from gala_mpi.envs.space_json import describe_spaces
from gala_mpi.envs.spaces import PLACEHOLDER, UNBOUNDED, Actions, Array, Observations
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.files import first_line
from gala_mpi.inference.controller_digests import check_unedited
from gala_mpi.learning.policies.network_checks import flaw_of
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.user_module import is_user_module
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.storage.controller_file import write_digests
from gala_mpi.storage.run_folder import RunInfo
from gala_mpi.storage.signals import write_signals
from gala_mpi.storage.spaces_file import SPACES_FILE, read_spaces, write_spaces
from gala_mpi.train.assembly.replayed_controllers import warn_of_other_controllers

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

# Inputs below these hardly move a freshly initialised network: of an image after scaling, and of other values.
DIM_IMAGE, TINY_VALUE = 1 / 8, 1e-4
WIDE_ACTION = 999
log = logging.getLogger(__name__)


def match_simulators(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Give all ranks the run's layout, or that of rank 0, and check their wrappers. Collective. Raises UsageError."""
    stored = on_all_ranks(comm, lambda: read_spaces(info.folder) if comm.rank == 0 and info.segment else None)
    layout, whose = comm.bcast((stored, "the run") if stored else (layout_of(simulators, config.environment), "rank 0"))

    simulators.hints = comm.rank == 0 and not config.environment.action_masks

    def match() -> list[str]:
        chain = simulators.chain
        if chain.normalising and not info.segment:
            raise ConfigError.because("wrapper" if config.environment.wrapper else "env", chain.lost_statistics)
        return [*adopt(simulators, config.environment, layout, whose), *chain.warnings]

    warnings = comm.gather(on_all_ranks(comm, match)) or []
    for warning in dict.fromkeys(text for of_rank in warnings for text in of_rank if text):
        log.warning("%s", warning)


def check_controller(config: TrainConfig, comm: Intracomm, info: RunInfo) -> dict[str, str] | None:
    """Warn if the base controller was edited, or is not that of --replay-from; gives rank 0 its digests.

    Collective. Raises UsageError.
    """

    def check(name: str) -> dict[str, str]:
        digests = check_unedited(info.folder, name)
        warn_of_other_controllers(config, digests)
        return digests

    name = config.environment.base_controller
    return on_all_ranks(comm, lambda: check(name) if name and comm.rank == 0 else None)


def keep_controller(comm: Intracomm, info: RunInfo, digests: dict[str, str] | None) -> None:
    """Store what `check_controller` gave in the run's folder. Collective. Raises UsageError."""
    on_all_ranks(comm, lambda: None if digests is None else write_digests(info.folder, digests))


def keep_layout(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Store the simulators' layout and signals in the run's folder. Collective. Raises UsageError."""

    def write() -> None:
        spaces = describe_spaces(simulators.observations.unmasked.space, simulators.actions.space)
        try:
            write_spaces(info.folder, layout_of(simulators, config.environment), spaces)
        except OSError as error:
            raise UsageError(f"{info.folder / SPACES_FILE} cannot be written: {first_line(error)}") from error
        write_signals(info.folder, simulators.chain.signals)

    on_all_ranks(comm, lambda: write() if comm.rank == 0 else None)


def checked_network(config: TrainConfig, policy: Policy, rank: int) -> Policy:
    """The policy, which is on the CPU. Local. Raises ConfigError if a new run's own network is flawed."""
    name = config.policy.network
    if is_user_module(name) and (flaw := flaw_of(policy.body, policy.inputs.shape)):
        if config.run.resume is None:
            raise ConfigError.because("network", f"{name}: {flaw}")
        if rank == 0:
            log.warning("--network: %s: %s", name, flaw)
    return policy


def watch_signals(config: TrainConfig, simulators: Simulators) -> None:
    """Have the first steps warn of a small signal on a large offset that the policy cannot see. Local."""
    environment, observations = config.environment, simulators.observations
    if has_numbers(observations):
        remedy = kind_of(environment).float32_remedy
        normalised = config.learner.normalise_observations
        rounded_by = simulators.chain.rounding
        simulators.signals = ShownSignals(
            observations, normalised=normalised, float32_remedy=remedy, rounded_by=rounded_by
        )


def action_warnings(config: TrainConfig, actions: Actions) -> Iterator[str]:
    """A warning on bounds so wide that they may be real, or stand for none. Local."""
    box = actions.space
    if config.environment.scale_actions and isinstance(box, Box):
        reach = np.minimum(-box.low.astype(np.float64), box.high).ravel()
        for size in reach[(reach >= WIDE_ACTION) & (reach < UNBOUNDED)][:1]:
            if size < PLACEHOLDER:
                yield f"actions are scaled to bounds of about {size:g}; if these mean none, pass --no-scale-actions"
            else:
                yield f"action bounds of about {size:g} count as none; if they are real, rescale actions in a --wrapper"


def scale_warnings(config: TrainConfig, observations: Observations, first: Array) -> Iterator[str]:
    """Warnings on inputs that are too small to learn from, judged by the `first` observations (N, ...). Local."""
    if kind_of(config.environment).scales_inputs:
        return
    rows = first.reshape(len(first), -1)
    largest = np.abs(np.array([rows.min(0), rows.max(0)], np.float64)).max(0)
    images = [part for part in observations.parts if part.sides is not None]
    if config.policy.image_scale is not None and not images:
        yield "--image-scale: ignored because the observations contain no image"
    for part in images if config.policy.image_scale is None else ():
        if 0 < (brightest := largest[part.start : part.start + part.size].max()) < DIM_IMAGE * part.scale:
            yield (
                f"an image is divided by {part.scale:g}, but its first values reach only {brightest:g}; if they stay "
                f"so small, as tile codes do, the policy will hardly learn: pass --image-scale {brightest:g}"
            )
    if not config.learner.normalise_observations and not is_user_module(config.policy.network):
        numbers = observations.numbers
        # One small value among others may be a body at rest, unless its bounds are small too.
        sizes = np.minimum(np.abs(observations.bounds).max(0)[numbers], largest[numbers].max(initial=0) or np.inf)
        for column in numbers[(sizes > 0) & (sizes < TINY_VALUE)][:1]:
            yield (
                f"{observations.element(column)} is below {TINY_VALUE:g}, too small for the network to notice: pass "
                "--normalise-observations"
            )
