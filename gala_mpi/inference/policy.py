"""A run's policy made again: the network that its configuration describes, with the parameters that it learned."""

from __future__ import annotations

import torch

from gala_mpi.config import TrainConfig
from gala_mpi.errors import UsageError
from gala_mpi.inference.parameters import Learned
from gala_mpi.learning.algorithms.centring import means_of
from gala_mpi.learning.envs.environments import Simulators
from gala_mpi.learning.envs.layout import Layout, adopt
from gala_mpi.learning.envs.spaces import Actions, Observations
from gala_mpi.learning.policies.frames import normalise_frames, pixels_of
from gala_mpi.learning.policies.network_checks import flaw_of
from gala_mpi.learning.policies.networks import Policy, drawn_by, make_policy
from gala_mpi.learning.policies.normalisation import NormalisedInputs
from gala_mpi.learning.policies.user_module import is_user_module


def as_trained(simulators: Simulators, config: TrainConfig, layout: Layout | None) -> list[str]:
    """Give the simulators the run's `layout`; returns warnings on what differs from training. Raises ConfigError."""
    warnings = [] if layout is None else adopt(simulators, config.environment, layout, "the run")
    if lost := simulators.chain.lost_statistics:
        warnings.append(lost)
    if is_user_module(config.policy.network):
        torch.set_default_dtype(torch.float32)
        policy = make_policy(config.policy, simulators.observations, simulators.actions, drawn_by(config.run.seed))
        if flaw := flaw_of(policy.body, policy.inputs.shape):
            warnings.append(f"--network: {config.policy.network}: {flaw}")
    return warnings


def make_again(config: TrainConfig, observations: Observations, actions: Actions, learned: Learned) -> Policy:
    """The policy, on the CPU, without gradients; it takes observations as the environment gives them.

    Raises UsageError if the parameters are not those of this task.
    """
    # An environment may have set another.
    torch.set_default_dtype(torch.float32)
    # A network of the user's may have drawn more than its parameters.
    policy = make_policy(config.policy, observations, actions, drawn_by(config.run.seed))
    for name, parameter in policy.requires_grad_(False).named_parameters():
        values = learned.tensors.get(name)
        if values is None or values.shape != tuple(parameter.shape):
            found = "missing" if values is None else f"of shape {values.shape}"
            raise UsageError(
                f"{learned.name}: {name} is {found}, not {tuple(parameter.shape)}; the run was trained on other "
                "observations or actions than this environment has"
            )
        parameter.copy_(torch.from_numpy(values))
    if config.learner.normalise_observations:
        if learned.moments.shape[1] < len(observations.numbers):
            raise UsageError(f"{learned.name}: it has no statistics of observations with {observations.shape} numbers")
        policy.inputs = NormalisedInputs(observations, learned.moments, config.learner.variance_floor)
    if config.environment.normalise_frames:
        _see_frames_as_trained(policy, config, observations, learned)
    return policy.eval()


def _see_frames_as_trained(policy: Policy, config: TrainConfig, observations: Observations, learned: Learned) -> None:
    """Have the policy see frames as it did in training. Raises UsageError if this environment does not allow that."""
    learner, pixels = config.learner, pixels_of(config.environment, observations)
    first = len(observations.numbers) * learner.normalise_observations + learner.normalise_rewards
    if learned.moments.shape[1] != first + pixels + means_of(learner, policy):
        raise UsageError(
            f"{learned.name}: its statistics do not fit {config.environment.env}; --normalise-frames acts on ids that "
            "begin with ALE/, and on no others"
        )
    if pixels:
        normalise_frames(policy, observations, learned.moments[:, first : first + pixels])
