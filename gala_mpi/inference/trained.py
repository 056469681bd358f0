"""`load_policy`: a run's policy for a script, from the environment's observations to its actions. Local, no MPI."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from gala_mpi.envs.history import History
from gala_mpi.envs.masks import Masked
from gala_mpi.envs.rate_limit import RateLimit, limited_spaces
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.inference.batches import mask_rows, observation_rows, unbatched
from gala_mpi.inference.calls import Code, Codes, call_from_python, one_policy
from gala_mpi.inference.controller_digests import check_unedited
from gala_mpi.inference.controller_state import FRESH_CALLS, BaseControl, ControllerState
from gala_mpi.inference.options import RunOptions, configuration
from gala_mpi.inference.parameters import Learned, find
from gala_mpi.inference.policy import closed_simulator, make_again, stored_spaces
from gala_mpi.learning.policies.networks import Policy, forbid
from gala_mpi.storage.spaces_file import read_description

log = logging.getLogger(__name__)


class TrainedPolicy:
    """A policy on the CPU, with its normalisation and action scaling. `load_policy` makes it.

    Attributes:
        name: Which of the run's policies it is, such as "mean of 4 ranks".
        update: The latest update in it.
        observation_space: That of the environment with its wrappers; under PettingZoo, of one agent.
        action_space: Likewise.
    """

    def __init__(
        self,
        policy: Policy,
        observations: Observations,
        actions: Actions,
        source: tuple[os.PathLike[str], Learned, Code | None, Code | None],
        *,
        masked: bool,
        seed: int | None,
        control: BaseControl | None = None,
        history: History | None = None,
        limit: RateLimit | None = None,
    ) -> None:
        self._limit = limit
        self._control = control
        self._history = history
        self._state_size = policy.state_size + (history.layout.state_size if history else 0)
        self._state_size += limit.state_size if limit else 0
        self._calls_without_state = 0
        self._policy, self._observations, self._actions, self._masked = policy, observations, actions, masked
        # For `evaluate`: the run, the parameters, and the network and base controller as the caller named them.
        self._source = source
        self.name, self.update = source[1].name, source[1].update
        self.observation_space, self.action_space = observations.space, actions.space
        self._masks = Masked(observations.space, actions.choices) if actions.choices else None
        self._generator = torch.Generator().manual_seed(int(np.random.SeedSequence(seed).generate_state(1)[0]))

    def __repr__(self) -> str:
        return f"<TrainedPolicy of {self._source[0]}: {self.name}, update {self.update}>"

    def predict(
        self,
        observation: Any,
        state: Array | ControllerState | None = None,
        episode_start: Any = None,
        deterministic: bool = True,
        action_masks: Any = None,
    ) -> tuple[Any, Any]:
        """Choose an action for one observation, or actions for a batch. Local.

        Args:
            observation: As the environment gives it. A batch of N has a leading axis on every array, as from a vector
                environment, or is a list of observations.
            state: What the previous call returned; None at the start. It holds the recurrent state, the history, and
                under a rate limit the last action. It is not modified, unless the policy has a base controller: it
                then holds that one's instances too.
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
            batch, action_masks = [observation], None if action_masks is None else [action_masks]
        rows = observation_rows(self._observations, batch)
        if episode_start is not None and np.shape(episode_start) not in ((), (len(rows),)) and self._remembers(state):
            raise ValueError(f"episode_start has the shape {np.shape(episode_start)}, not {(len(rows),)}")
        self._note_dropped_state(state, episode_start)
        if self._control is not None:
            return self._corrected(self._control, rows, state, episode_start, deterministic, which)
        masks = None
        if self._masked or action_masks is not None:
            if self._masks is None:
                raise ValueError("action_masks requires discrete actions, but the action space is a Box")
            masks = mask_rows(self._masks, batch, action_masks)
        states = self._state(state, episode_start, len(rows))
        if self._limit:
            actions, states = self._act_within(self._limit, rows, states, deterministic)
        else:
            actions, states = self._act(rows, states, self._actions, deterministic, masks)
        return actions[which], states[which] if self._state_size else None

    def _note_dropped_state(self, state: object, episode_start: Any) -> None:
        dropped = state is None and not np.all(episode_start)
        self._calls_without_state = self._calls_without_state + 1 if dropped else 0
        if (self._history or self._limit) and self._calls_without_state == FRESH_CALLS:
            lost = "rate limit" if self._limit else "history"
            log.warning("predict starts the policy's %s anew at each call; pass it the state that it returned", lost)

    def _act_within(self, limit: RateLimit, rows: Array, states: Array, deterministic: bool) -> tuple[Array, Array]:
        """As `_act`, with the actions that the environment takes. A state ends with that of the limit."""
        others, own = np.split(states, [-limit.state_size], 1)
        shown = limit.shown(own, rows)
        chosen, others = self._act(shown, others, limit.actions, deterministic)
        taken = limit.taken(own, shown, chosen)
        return taken, np.concatenate([others, limit.after(taken)], 1)

    def _act(
        self, rows: Array, states: Array, actions: Actions, deterministic: bool, masks: Array | None = None
    ) -> tuple[Array, Array]:
        """The decoded actions and the next states. A state is the recurrent one, followed by that of the history."""
        recurrent, past = np.split(states, [self._policy.state_size], 1)
        shown = self._history.shown(past, rows) if self._history else rows
        outputs, _, following = self._policy.step(torch.from_numpy(shown), torch.from_numpy(recurrent))
        if masks is not None:
            outputs = forbid(outputs, torch.from_numpy(masks))
        taken = actions.decode(self._choose(outputs.detach(), deterministic))
        if self._history:
            past = self._history.after(shown, taken)
        return taken, np.concatenate([following.detach().numpy(), past], 1)

    def _remembers(self, state: object) -> bool:
        return state is not None and bool(self._state_size or self._control)

    def _corrected(
        self, control: BaseControl, rows: Array, state: Any, episode_start: Any, deterministic: bool, which: int | slice
    ) -> tuple[Any, ControllerState]:
        held = control.state(state, episode_start, len(rows))
        base, correction = held.controllers.act(rows), control.correction
        states = self._state(held.recurrent, episode_start, len(rows))
        shown = correction.shown(rows, base)
        if self._limit:
            taken, held.recurrent = self._act_within(self._limit, shown, states, deterministic)
            return taken[which], held
        corrections, held.recurrent = self._act(shown, states, correction.actions, deterministic)
        return correction.added(base, corrections)[which], held

    def _state(self, state: Any, episode_start: Any, count: int) -> Array:
        shape = count, self._state_size
        if state is None or not self._state_size:
            return np.zeros(shape, np.float32)
        found = np.array(state, np.float32, ndmin=2)
        if found.shape != shape:
            raise ValueError(f"state has the shape {found.shape}, not {shape}; pass that of the previous call, or None")
        if episode_start is not None:
            found[np.asarray(episode_start, np.bool_)] = 0
        return found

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
    """Load a policy from a run's latest checkpoints. Local; needs no MPI, and runs no code but what is passed here.

    Args:
        run: The run's folder. It may still be training.
        policy: "mean" of all ranks, "best", or a rank's number. "auto" is the mean, or the best without exchange.
        network: The network factory, or "module:function", if the run was trained with one.
        base_controller: Likewise the controller that the policy corrects.
        seed: Seeds sampled actions. By default they differ from load to load.
        env: An environment to take the spaces from, as for `evaluate`. It is needed only if the run has not stored its
            spaces (version 0.1.0) and uses your own code.
        env_kwargs: As for `evaluate`, with `env`.
        wrapper: Likewise.
        import_: Likewise.

    Raises:
        ConfigError: There is no such run or policy, or the run needs code that was not passed.
        UsageError: A file is damaged, or the parameters do not fit the network. ConfigError is a subclass.
    """
    with call_from_python(run, env, env_kwargs, wrapper, import_, network, base_controller) as given:
        options = RunOptions(**given)
        stored = not options.names_environment and options.run.is_dir() and read_description(options.run) is not None
        config = configuration(options, keywords=True, environment=not stored)
        (learned,) = find(options.run, one_policy(policy), config)
        if stored:
            observations, actions = stored_spaces(options.run, config)
        else:
            simulator, _ = closed_simulator(options, config)
            observations, actions = simulator.observations.unmasked, simulator.actions
        made = make_again(config, observations, actions, learned)
        source = options.run, learned, network, base_controller
        control = BaseControl(config.environment, observations, actions) if base_controller else None
        if config.environment.base_controller:
            check_unedited(options.run, config.environment.base_controller)
        masked = config.environment.action_masks
        history = History.of(config.environment, *limited_spaces(config.environment, observations, actions))
        limit = RateLimit.of(config.environment, observations, actions)
        return TrainedPolicy(
            made, observations, actions, source, masked=masked, seed=seed, control=control, history=history, limit=limit
        )
