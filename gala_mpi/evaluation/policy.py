"""A run's policy made again: the network that its configuration describes, with the parameters that it learned."""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from gala_mpi.control.policy_view import policy_spaces
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.layout import Layout, adopt
from gala_mpi.envs.making import make_simulators
from gala_mpi.envs.named_spaces import named
from gala_mpi.envs.space_json import spaces_from
from gala_mpi.envs.spaces import Actions, Observations, SpaceError
from gala_mpi.errors import UsageError
from gala_mpi.evaluation.options import RunOptions, stored_layout
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.files import first_line
from gala_mpi.learning.pixels.frames import normalise_frames, pixels_of
from gala_mpi.learning.policies.model import AUXILIARY
from gala_mpi.learning.policies.network_checks import flaw_of
from gala_mpi.learning.policies.networks import Policy, drawn_by
from gala_mpi.learning.policies.normalisation import reward_columns
from gala_mpi.learning.policies.normalised_inputs import NormalisedInputs
from gala_mpi.learning.policies.player import BLOCK_SIZE
from gala_mpi.learning.policies.user_module import is_user_module
from gala_mpi.runs.checkpoint import ranks_with_checkpoints
from gala_mpi.runs.signals import read_signals, unreadable
from gala_mpi.runs.spaces_file import SPACES_FILE, read_description
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for

# Keeps the seeds of instances apart from those of training, which may come from the same number.
SPAWN_KEY = (0xE7A1,)
log = logging.getLogger(__name__)


def site_of(run: Path | None, config: TrainConfig, seed: int, before: int = 0) -> Site:
    """The identity of simulators that play a run's policy, after `before` others. Their folders are temporary.

    The run may still be training and evaluating, so their indices follow all of its own.
    """
    ranks = max(ranks_with_checkpoints(run), default=0) + 1 if run else 0
    taken = ranks * (config.environment.simulators + BLOCK_SIZE)
    first_seed = int(np.random.SeedSequence(seed, spawn_key=SPAWN_KEY).generate_state(1)[0]) >> 2
    return Site(first=taken + before, seed=first_seed + before, evaluation=True)


def stored_spaces(run: Path, config: TrainConfig) -> tuple[Observations, Actions]:
    """The spaces of a run that has stored them, without masks, and with their signals. Raises UsageError."""
    try:
        seen, taken = spaces_from(read_description(run))
        observations = Observations.of(seen)
        actions = Actions.of(taken, scaled=config.environment.scale_actions)
    except ValueError as error:
        raise UsageError(f"{run / SPACES_FILE} cannot be read: {first_line(error)}") from error
    return with_stored_signals(run, observations, actions)


def with_stored_signals(run: Path, observations: Observations, actions: Actions) -> tuple[Observations, Actions]:
    """Give the spaces the signals that they had in training. Raises UsageError."""
    try:
        return named(observations, actions, read_signals(run))
    except SpaceError as error:
        raise unreadable(run, "its names do not fit the run's spaces") from error


def closed_simulator(options: RunOptions, config: TrainConfig) -> tuple[Simulators, bool]:
    """One simulator, for its spaces in the run's layout; and whether its own order differs. Raises UsageError."""
    layout, single = stored_layout(options), replace(config.environment, simulators=1, simulator_groups=1, workers=0)
    site = site_of(options.run, config, config.run.seed)
    with contextlib.closing(make_simulators(single, 1, stream=(config.run.seed, 0), site=site)) as simulators:
        own_order = simulators.observations.contents
        for warning in as_trained(simulators, config, layout):
            log.warning("%s", warning)
    return simulators, simulators.observations.contents != own_order


def as_trained(simulators: Simulators, config: TrainConfig, layout: Layout | None) -> list[str]:
    """Give the simulators the run's `layout`; returns warnings on what differs from training. Raises ConfigError."""
    warnings = [] if layout is None else adopt(simulators, config.environment, layout, "the run")
    warnings += simulators.chain.warnings
    if is_user_module(config.policy.network):
        torch.set_default_dtype(torch.float32)
        policy = _actor(config, simulators.observations, simulators.actions)
        if flaw := flaw_of(policy.body, policy.inputs.shape):
            warnings.append(f"--network: {config.policy.network}: {flaw}")
    return warnings


def _actor(config: TrainConfig, observations: Observations, actions: Actions) -> Policy:
    spaces = policy_spaces(config.environment, observations, actions)
    return spec_for(config.learner.algorithm).make_actor(config, *spaces, drawn_by(config.run.seed))


def make_again(config: TrainConfig, observations: Observations, actions: Actions, learned: Learned) -> Policy:
    """The policy, on the CPU, without gradients; it takes observations as the environment gives them.

    Under a base controller or with a history it has the `policy_spaces` of these.
    Raises UsageError if the parameters are not those of this environment.
    """
    # An environment may have set another.
    torch.set_default_dtype(torch.float32)
    # A network of the user's may have drawn more than its parameters.
    policy = _actor(config, observations, actions)
    for name, parameter in policy.requires_grad_(False).named_parameters():
        values = learned.tensors.get(name)
        if values is None or values.shape != tuple(parameter.shape):
            found = "missing" if values is None else f"of shape {values.shape}"
            raise UsageError(
                f"{learned.name}: {name} is {found}, not {tuple(parameter.shape)}; the run was trained on other "
                "observations or actions than this environment has"
            )
        parameter.copy_(torch.from_numpy(values))
    others = learned.tensors.keys() - dict(policy.named_parameters())
    if unused := sorted(name for name in others if not name.startswith(f"{AUXILIARY}.")):
        raise UsageError(f"{learned.name}: this network lacks {unused[0]}; use the one that the run was trained with")
    observations = policy_spaces(config.environment, observations, actions)[0].unmasked
    if config.learner.normalise_observations:
        if learned.moments.shape[1] < len(observations.numbers):
            raise UsageError(f"{learned.name}: it has no statistics of observations with {observations.shape} numbers")
        scaled = observations.with_image_scale(config.policy.image_scale)
        policy.inputs = NormalisedInputs(
            scaled, learned.moments, config.learner.variance_floor, as_numbers=len(policy.inputs.shape) == 1
        )
    if config.environment.normalise_frames:
        _see_frames_as_trained(policy, config, observations, learned)
    return policy.eval()


def _see_frames_as_trained(policy: Policy, config: TrainConfig, observations: Observations, learned: Learned) -> None:
    """Have the policy see frames as it did in training. Raises UsageError if this environment does not allow that."""
    learner, pixels = config.learner, pixels_of(config.environment, observations)
    first = len(observations.numbers) * learner.normalise_observations
    first += reward_columns(learner.normalise_rewards, learner.centre_rewards)
    if learned.moments.shape[1] != first + pixels + spec_for(learner.algorithm).statistics(learner, policy):
        raise UsageError(
            f"{learned.name}: its statistics do not fit {config.environment.env}; --normalise-frames acts on ids that "
            "begin with ALE/, and on no others"
        )
    if pixels:
        normalise_frames(policy, observations, learned.moments[:, first : first + pixels])
