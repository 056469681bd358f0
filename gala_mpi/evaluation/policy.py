"""Rebuilds a run's policy: the network that its configuration describes, with the parameters that it learned."""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from gala_mpi.base.errors import UsageError
from gala_mpi.base.files import first_line
from gala_mpi.envs.baselines import BLOCK_SIZE, BatchController
from gala_mpi.envs.instance import SimulatorPlacement
from gala_mpi.envs.layout import Layout, adopt, spaces_from
from gala_mpi.envs.making import make_simulators
from gala_mpi.envs.simulators import RankSimulators, Simulators
from gala_mpi.envs.spaces import Actions, Array, Observations, SpaceError, named
from gala_mpi.envs.steps import Bools
from gala_mpi.envs.wiring import policy_spaces
from gala_mpi.evaluation.actor import Actor
from gala_mpi.evaluation.options import RunOptions
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.gossip.parameters import frozen_tensors
from gala_mpi.learning.algorithm import algorithm_class
from gala_mpi.learning.pixels.frames import count_pixels, normalise_frames
from gala_mpi.learning.policies.frozen import overwrite
from gala_mpi.learning.policies.networks import AUXILIARY, Policy, parameter_generator
from gala_mpi.learning.policies.normalisation import NormalisedInputs, reward_columns
from gala_mpi.learning.policies.user_module import find_flaw, is_user_module
from gala_mpi.runs.checkpoint import ranks_with_checkpoints
from gala_mpi.runs.json_files import (
    SPACES_FILE,
    read_signals,
    read_space_description,
    read_spaces,
    unreadable,
)
from gala_mpi.settings import TrainConfig

# Keeps the simulators' seeds apart from those of training, even if --seed is the same.
SPAWN_KEY = (0xE7A1,)
log = logging.getLogger(__name__)


class NetworkController(BatchController):
    """Runs a policy's network, with a recurrent state and noise of its own. It begins with one episode.

    Args:
        policy: The network, which takes the inputs that its stages give.
        actions: The space into which its rows are decoded.
        agents: The rows of each episode.
        greedy: Whether to take the likeliest actions, in place of sampled ones.
    """

    def __init__(self, policy: Policy, actions: Actions, *, agents: int = 1, greedy: bool = True) -> None:
        self._actor = Actor(policy, actions.choices)
        self._actions = actions
        self._block_rows = BLOCK_SIZE * agents
        self._greedy = greedy
        # In NumPy, picking rows costs more than it saves. An absent agent may return, so its states must advance.
        self._skips_rows = self._actor.runs_in_torch and not self._actor.state_size and agents == 1
        self.begin(0, range(agents))

    def begin(self, seed: int, rows: range) -> None:
        """Start an episode in each row, with the noise of these places in a block."""
        self._rows = np.array(rows)
        self._generator = torch.Generator().manual_seed(seed)
        self._state = np.zeros((len(rows), self._actor.state_size), np.float32)

    def choose(self, inputs: Array, where: Bools | None = None) -> Array:
        """Return the network's rows (N, k) for its inputs (N, ...), before they are decoded.

        Those that are False in `where` (N,) may be copies of another.
        """
        noise = None
        if not self._greedy:
            # Rows beyond the block run no episode, so their noise does not matter.
            noise = self._actor.draw(self._block_rows, self._generator).take(self._rows, 0, mode="clip")
        if where is None or not self._skips_rows or not where.any():
            rows, self._state = self._actor.choose(inputs, self._state, noise)
            return rows
        chosen, _ = self._actor.choose(inputs[where], self._state[where], None if noise is None else noise[where])
        rows = chosen[:1].repeat(len(inputs), 0)
        rows[where] = chosen
        return rows

    def act(self, observations: Array, where: Bools | None = None) -> Array:
        """Choose the decoded actions of all rows."""
        return self._actions.decode(self.choose(observations, where))

    def forget(self, rows: Bools) -> None:
        """Clear the recurrent state of these rows (N,)."""
        self._state[rows] = 0


def place_simulators(run: Path | None, config: TrainConfig, seed: int, before: int = 0) -> SimulatorPlacement:
    """Give an evaluation's simulators their indices and seeds. Their folders are temporary.

    Args:
        run: The run, if any. It may still be training and evaluating, so the indices follow all of its own.
        config: Its settings.
        seed: The evaluation's seed.
        before: The number of the evaluation's simulators on lower ranks.
    """
    ranks = max(ranks_with_checkpoints(run), default=0) + 1 if run else 0
    used = ranks * (config.environment.simulators + BLOCK_SIZE)
    first_seed = int(np.random.SeedSequence(seed, spawn_key=SPAWN_KEY).generate_state(1)[0]) >> 2
    return SimulatorPlacement(first=used + before, seed=first_seed + before, evaluation=True)


def stored_spaces(run: Path, config: TrainConfig) -> tuple[Observations, Actions]:
    """Read the spaces of a run that has stored them, without masks, and with their signals. Raises UsageError."""
    try:
        observation_space, action_space = spaces_from(read_space_description(run))
        observations = Observations.of(observation_space)
        actions = Actions.of(action_space, scaled=config.environment.scale_actions)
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
    """Make and close one simulator, for its spaces in the run's layout. Raises UsageError.

    Returns it, and whether its own order of observations differs from that layout.
    """
    layout = read_spaces(options.run)
    single = replace(config.environment, simulators=1, simulator_groups=1, workers=0)
    site = place_simulators(options.run, config, config.run.seed)
    with contextlib.closing(make_simulators(single, 1, stream=(config.run.seed, 0), site=site)) as simulators:
        own_order = simulators.observations.contents
        for warning in as_trained(simulators, config, layout):
            log.warning("%s", warning)
    return simulators, simulators.observations.contents != own_order


def as_trained(simulators: RankSimulators, config: TrainConfig, layout: Layout | None) -> list[str]:
    """Give the simulators the run's `layout`, and return warnings on what differs. Raises ConfigError."""
    warnings = [] if layout is None else adopt(simulators, config.environment, layout, "the run")
    warnings += simulators.chain.warnings
    if is_user_module(config.policy.network):
        torch.set_default_dtype(torch.float32)
        policy = _actor(config, simulators.observations, simulators.actions)
        if flaw := find_flaw(policy.body, policy.inputs.shape):
            warnings.append(f"--network: {config.policy.network}: {flaw}")
    return warnings


def _actor(config: TrainConfig, observations: Observations, actions: Actions) -> Policy:
    spaces = policy_spaces(config.environment, observations, actions)
    return algorithm_class(config.learner.algorithm).make_actor(config, *spaces, parameter_generator(config.run.seed))


def make_again(config: TrainConfig, observations: Observations, actions: Actions, learned: Learned) -> Policy:
    """Rebuild a policy on the CPU, without gradients. It normalises its observations by itself.

    Args:
        config: The run's settings.
        observations: The environment's observations. The policy has the `policy_spaces` of these and the actions.
        actions: The environment's actions.
        learned: Its parameters.

    Raises:
        UsageError: The parameters are not those of this environment.
    """
    config = learned.adapt(config)
    # An environment may have changed torch's default dtype.
    torch.set_default_dtype(torch.float32)
    # The run's seed is used, since a user's network may draw random constants besides its parameters.
    policy = _actor(config, observations, actions)
    frozen = frozen_tensors(policy)
    own = dict(policy.named_parameters()) | frozen
    saved = {**learned.tensors, **learned.frozen}
    for name, parameter in own.items():
        values = saved.get(name)
        if values is None or values.shape != tuple(parameter.shape):
            stored = "missing" if values is None else f"of shape {values.shape}"
            raise UsageError(
                f"{learned.name}: {name} is {stored}, not {tuple(parameter.shape)}; the run was trained on other "
                "observations or actions than this environment has"
            )
        if name in frozen:
            overwrite(parameter, values)
        else:
            parameter.detach().copy_(torch.from_numpy(values))
    others = saved.keys() - own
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
    # Gradients are turned off last, since the checks above would take all layers for frozen ones.
    return policy.requires_grad_(False).eval()


def _see_frames_as_trained(policy: Policy, config: TrainConfig, observations: Observations, learned: Learned) -> None:
    """Have the policy see frames as it did in training. Raises UsageError if this environment does not allow that."""
    learner = config.learner
    pixels = count_pixels(config.environment, observations)
    first = len(observations.numbers) * learner.normalise_observations
    first += reward_columns(learner.normalise_rewards, learner.centre_rewards)
    if learned.moments.shape[1] != first + pixels + algorithm_class(learner.algorithm).count_statistics(config, policy):
        raise UsageError(
            f"{learned.name}: its statistics do not fit {config.environment.env}; --normalise-frames acts only on "
            "Atari games without a wrapper"
        )
    if pixels:
        normalise_frames(policy, observations, learned.moments[:, first : first + pixels])
