"""`load_policy`: a run's policy for a script, from the environment's observations to its actions."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from types import EllipsisType
from typing import Any

import numpy as np
import torch

from gala_mpi.control.controllers import Controllers
from gala_mpi.control.stages import Decision, Stages
from gala_mpi.envs.masks import Masked
from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.batches import mask_rows, observation_rows, unbatched
from gala_mpi.evaluation.calls import Code, Codes, call_from_python, one_policy
from gala_mpi.evaluation.options import RunOptions, configuration
from gala_mpi.evaluation.parameters import Learned, find
from gala_mpi.evaluation.policy import check_unedited, closed_simulator, make_again, stored_spaces
from gala_mpi.learning.policies.networks import Policy, forbid
from gala_mpi.runs.spaces_file import read_description


@dataclass(frozen=True)
class ControllerState:
    """The state of a batch of episodes under a base controller: its instances, and the policy's states (n, size)."""

    controllers: Controllers
    states: Array


State = Array | ControllerState | None


class TrainedPolicy:
    """A policy on the CPU, with its normalisation and action scaling. `load_policy` makes it.

    Attributes:
        name: Which of the run's policies it is, such as "mean of 4 ranks".
        update: The latest update in it.
        observation_space: That of the environment with its wrappers; under PettingZoo, of one agent.
        action_space: That of the environment, in the same way.
    """

    def __init__(
        self,
        policy: Policy,
        stages: Stages,
        source: tuple[os.PathLike[str], Learned, Code | None, Code | None],
        *,
        masked: bool,
        seed: int | None,
    ) -> None:
        self._policy = policy
        self._stages = stages
        self._masked = masked
        self._state_size = policy.state_size + stages.state_size
        # The state between calls that pass none, and its number of episodes.
        self._own_state: State = None
        self._own_count = 0
        # For `evaluate`: the run, the parameters, and the network and base controller as the caller named them.
        self._source = source
        self.name = source[1].name
        self.update = source[1].update
        self.observation_space = stages.measured.space
        self.action_space = stages.applied.space
        choices = stages.applied.choices
        self._masks = Masked(self.observation_space, choices) if choices else None
        self._generator = torch.Generator().manual_seed(int(np.random.SeedSequence(seed).generate_state(1)[0]))

    def __repr__(self) -> str:
        return f"<TrainedPolicy of {self._source[0]}: {self.name}, update {self.update}>"

    def predict(
        self,
        observation: Any,
        state: State | EllipsisType = ...,
        episode_start: Any = None,
        deterministic: bool = True,
        action_masks: Any = None,
    ) -> tuple[Any, Any]:
        """Choose an action for one observation, or actions for a batch.

        Args:
            observation: As the environment gives it. A batch of N has a leading axis on every array, as from a vector
                environment, or is a list of observations.
            state: The recurrent state, the history, the last action and a base controller's instances. If it is left
                out, the policy keeps them from one such call to the next, while the batch has the same size. To run
                several loops with one policy, pass what the previous call returned, and None at the start. It is not
                modified, unless the policy has a base controller.
            episode_start: A flag, or (N,) flags: the state is reset where an episode begins.
            deterministic: Take the most likely action. False samples, as in training.
            action_masks: A mask, or N masks, with 1 for allowed actions. A policy that was trained with masks requires
                them, unless they are in the observation.

        Returns:
            The action for `env.step`, or (N, ...) actions; and the next state, (size,) or (N, size), which is None
            unless the policy is recurrent, or has a history or a rate limit. With a base controller the action is the
            corrected one.

        Raises:
            ValueError: An argument has the wrong shape, an observation is not finite, or a mask allows nothing.
            ConfigError: The base controller fails.
        """
        batch = unbatched(self.observation_space, observation)
        which = 0 if batch is None else slice(None)
        if batch is None:
            batch = [observation]
            action_masks = None if action_masks is None else [action_masks]
        rows = observation_rows(self._stages.measured, batch)
        masks = None
        if self._masked or action_masks is not None:
            if self._masks is None:
                raise ValueError("action_masks requires discrete actions, but the action space is a Box")
            masks = mask_rows(self._masks, batch, action_masks)
        keeps_state = isinstance(state, EllipsisType)
        if isinstance(state, EllipsisType):
            state = self._own_state if self._own_count == len(rows) else None
        states, controllers = self._continued(state, episode_start, len(rows))

        base = controllers.act(rows) if controllers else None
        recurrent, states = np.split(states, [self._policy.state_size], 1)
        inputs = self._stages.observe(states, rows, base)
        outputs, _, following = self._policy.step(torch.from_numpy(inputs), torch.from_numpy(recurrent))
        if masks is not None:
            outputs = forbid(outputs, torch.from_numpy(masks))
        policy_actions = self._stages.actions.decode(self._choose(outputs.detach(), deterministic))
        actions, states = self._stages.act(states, policy_actions, Decision(inputs, base))
        states = np.concatenate([following.detach().numpy(), states], 1)

        next_state: State = states[which] if self._state_size else None
        if controllers:
            next_state = ControllerState(controllers, states)
        self._own_state = next_state if keeps_state else None
        self._own_count = len(rows)
        return actions[which], next_state

    def _continued(self, state: State, episode_start: Any, count: int) -> tuple[Array, Controllers | None]:
        """Return a copy of the states (count, size), and any base controllers, both reset where an episode begins."""
        shape = count, self._state_size
        correction = self._stages.correction
        if state is None or not (self._state_size or correction):
            return np.zeros(shape, np.float32), correction.make_controllers(count) if correction else None
        if episode_start is not None and np.shape(episode_start) not in ((), (count,)):
            raise ValueError(f"episode_start has the shape {np.shape(episode_start)}, not {(count,)}")
        hint = "pass that of the previous call, or None"
        if isinstance(state, ControllerState) != (correction is not None):
            raise ValueError(f"state is not of this policy; {hint}")
        states = np.array(state.states if isinstance(state, ControllerState) else state, np.float32, ndmin=2)
        if states.shape != shape:
            raise ValueError(f"state has the shape {states.shape}, not {shape}; {hint}")
        begins = np.broadcast_to(np.asarray(episode_start, np.bool_), count)
        states[begins] = 0
        if not isinstance(state, ControllerState):
            return states, None
        state.controllers.forget(begins)
        return states, state.controllers

    def _choose(self, outputs: torch.Tensor, deterministic: bool) -> Array:
        distribution = self._policy.distribution
        rows = distribution.mode(outputs).clone()
        if not deterministic:
            noise = torch.empty(len(rows), distribution.noise, dtype=torch.float32)
            distribution.draw(noise, self._generator)
            distribution.choose(outputs, noise, rows)
        return rows.numpy()


def load_policy(
    run: str | os.PathLike[str],
    policy: str | int = "auto",
    *,
    network: Code | None = None,
    base_controller: Code | None = None,
    seed: int | None = None,
    env: Code | None = None,
    env_kwargs: Mapping[str, Any] | None = None,
    wrapper: Codes = (),
    import_: str | tuple[str, ...] | list[str] = (),
) -> TrainedPolicy:
    """Load a policy from a run's latest checkpoints. It needs no MPI, and runs only what is passed here.

    Args:
        run: The run's folder. It may still be training.
        policy: "mean" of all ranks, "best", or a rank's number. "auto" is the run's policy, as in `eval` and
            `export`: the mean, or the best checkpoint if the evidence favours it.
        network: The network factory, or "module:function", if the run was trained with one.
        base_controller: The controller that the policy corrects, or "module:name", if the run was trained with one.
        seed: Seeds sampled actions. By default they differ from load to load.
        env: An environment to take the spaces from, as for `evaluate`. It is needed only if the run has not stored its
            spaces (version 0.1.0) and uses your own code.
        env_kwargs: As for `evaluate`, with `env`.
        wrapper: As for `evaluate`, with `env`.
        import_: Modules to import first.

    Raises:
        ConfigError: There is no such run or policy, or the run needs code that was not passed.
        UsageError: A file is damaged, or the parameters do not fit the network. ConfigError is a subclass.
    """
    with call_from_python(
        run,
        env=env,
        env_kwargs=env_kwargs,
        wrapper=wrapper,
        import_=import_,
        network=network,
        base_controller=base_controller,
    ) as given:
        options = RunOptions(**given)
        stored = not options.names_environment and options.run.is_dir() and read_description(options.run) is not None
        config = configuration(options, keywords=True, environment=not stored)
        (learned,) = find(options.run, one_policy(policy), config)
        if stored:
            observations, actions = stored_spaces(options.run, config)
        else:
            simulator, _ = closed_simulator(options, config)
            observations = simulator.observations.unmasked
            actions = simulator.actions
        made = make_again(config, observations, actions, learned)
        source = options.run, learned, network, base_controller
        stages = Stages(config.environment, observations, actions)
        if stages.correction:
            # A callable has its name only within this block.
            stages.correction.find_controller()
            check_unedited(options.run, str(config.environment.base_controller))
        return TrainedPolicy(made, stages, source, masked=bool(config.environment.action_masks), seed=seed)
