"""The stages between a plant and a policy's network, composed in one place.

    observation -> + base action -> + last action -> window of the history -> network
    network -> + base action or last action -> rate limit -> whole numbers -> ramp -> applied action

The stages are pure functions of a *state*: one row of float32 for each episode, which is zero at its start. They take
NumPy arrays or torch tensors. Training (`envs.policy_view`), evaluations (`inference.deployed`), `predict` and the
exports of torch all call this code. The templates of C repeat it, and tests/export/test_one_controller.py
holds every form to the same actions.

The base controller is the user's code, with a state of its own, so its action is an input here. Disturbances belong to
the plant, outside these stages.
"""

from __future__ import annotations

import numpy as np

from gala_mpi.control.arrays import Rows, cast, constant, flat, from_pairs, library, side_by_side, to_pairs
from gala_mpi.control.corrected import Correction, followed_by_action, with_action
from gala_mpi.control.history import History
from gala_mpi.control.rate_limit import RateLimit
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.settings import EnvironmentConfig


class Ramp:
    """Remembers where each period's ramp begins and ends, for actions that the plant approached linearly in training.

    Its state (n, 4 k) holds the action before the last, and then the last, each as pairs of its offset from `initial`.

    Attributes:
        is_ramped: Which of the actions (k,) ramp. The others jump at the start of a period.
        initial: The action (k,) before an episode's first.
    """

    def __init__(self, actions: Actions) -> None:
        self.is_ramped = np.array([signal.ramp_from is not None for signal in actions.signals])
        self.initial = np.array([signal.ramp_from or 0.0 for signal in actions.signals])
        self.state_size = 4 * actions.count

    def after(self, states: Rows, applied: Rows) -> Rows:
        """Return the states once the ramp to these actions (n, ...) has begun."""
        offsets = flat(applied, len(self.initial), np.float64) - constant(self.initial, states)
        return side_by_side([states[:, self.state_size // 2 :], to_pairs(offsets)])

    def origins(self, states: Rows) -> Rows:
        """Return the actions (n, k) at the start of the current period, in float64."""
        before = from_pairs(states[:, : self.state_size // 2])
        last = from_pairs(states[:, self.state_size // 2 :])
        offsets = library(states).where(constant(self.is_ramped, states), before, last)
        return constant(self.initial, states) + offsets


class Stages:
    """The stages that the settings and the environment's signals ask for. Each is None if it is not needed.

    Args:
        config: The run's settings.
        observations: The environment's observations.
        actions: The environment's actions, whose signals say which are whole numbers, and which ramp.
        ramps: Whether to follow the ramps. Only exports do: a simulator ramps by itself.

    Attributes:
        measured: The environment's observations.
        applied: The environment's actions.
        extended: The observations followed by the base action and the last action, of which a history makes windows.
        observations: What the network sees.
        actions: What the network chooses, after `Actions.decode`: actions, corrections or moves.
        is_whole: Which of the applied actions (k,) are rounded.
        state_size: The numbers of a state: those of the history, of the limit, and of the ramp.

    Raises:
        ConfigError: The spaces do not allow a stage.
    """

    def __init__(
        self, config: EnvironmentConfig, observations: Observations, actions: Actions, *, ramps: bool = False
    ) -> None:
        self.measured = self.extended = observations
        self.applied = self.actions = actions
        self.limit = RateLimit.of(config, observations, actions)
        self.correction = Correction(config, observations, actions) if config.base_controller else None
        if self.correction:
            self.extended = self.correction.observations
            self.actions = self.correction.actions
        elif self.limit:
            self.actions = self.limit.moves
        if self.limit:
            self.extended = followed_by_action(self.extended, actions, "last_action")
        self.history = History.of(config, self.extended, self.actions)
        self.observations = self.history.observations if self.history else self.extended

        signals = () if actions.choices else actions.signals
        self.is_whole = np.array([signal.whole for signal in signals], np.bool_)
        self._rounds = bool(self.is_whole.any())
        self.ramp = Ramp(actions) if ramps and any(signal.ramp_from is not None for signal in signals) else None

        history_end = self.history.state_size if self.history else 0
        limit_end = history_end + (self.limit.state_size if self.limit else 0)
        self.state_size = limit_end + (self.ramp.state_size if self.ramp else 0)
        self.history_columns = slice(0, history_end)
        self.limit_columns = slice(history_end, limit_end)
        self.ramp_columns = slice(limit_end, self.state_size)

    @property
    def is_empty(self) -> bool:
        """Whether the network meets the environment directly."""
        return not (self.state_size or self.correction or self._rounds)

    def start(self, count: int) -> Array:
        """Return the states of `count` episodes that begin."""
        return np.zeros((count, self.state_size), np.float32)

    def observe(self, states: Rows, observations: Rows, base: Rows | None) -> Rows:
        """Return what the network sees.

        Args:
            states: The episodes' states (n, state_size).
            observations: The environment's rows (n, ...).
            base: The base controller's actions (n, ...) within their bounds, if there is a controller.
        """
        rows = observations
        if self.correction:
            rows = self.correction.shown(rows, base)
        if self.limit:
            rows = with_action(rows, self.limit.last(states[:, self.limit_columns]), self.extended)
        if self.history:
            rows = self.history.shown(states[:, self.history_columns], rows)
        return rows

    def act(self, states: Rows, inputs: Rows, base: Rows | None, chosen: Rows) -> tuple[Rows, Rows]:
        """Return the actions (n, ...) that the environment takes, and the next states.

        Args:
            states: The states that `observe` was given.
            inputs: What it returned.
            base: The base controller's actions that it was given.
            chosen: The network's decoded actions (n, ...).
        """
        targets = chosen
        if self.correction:
            targets = self.correction.added(base, chosen)
        elif self.limit:
            targets = self.limit.moved(states[:, self.limit_columns], chosen)
        applied, states = self.actuate(states, targets)
        if self.history:
            states = side_by_side([self.history.after(inputs, chosen), states[:, self.history_columns.stop :]])
        return applied, states

    def actuate(self, states: Rows, targets: Rows) -> tuple[Rows, Rows]:
        """Return the actions (n, ...) nearest to the `targets` that the actuators allow, and the next states.

        A baseline passes only these last stages.
        """
        limit_states = states[:, self.limit_columns]
        ramp_states = states[:, self.ramp_columns]
        applied = targets
        if self.limit:
            applied = self.limit.towards(limit_states, applied)
            limit_states = self.limit.after(applied)
        # After the limit, so that small moves add up to a whole step.
        if self._rounds:
            applied = self._rounded(applied)
        space = self.applied.space
        applied = cast(applied, np.dtype(space.dtype)).reshape(-1, *(space.shape or ()))
        if self.ramp:
            ramp_states = self.ramp.after(ramp_states, applied)
        return applied, side_by_side([states[:, self.history_columns], limit_states, ramp_states])

    def _rounded(self, actions: Rows) -> Rows:
        """Round the whole-numbered actions. A half goes to the even number, as by Python's `round`."""
        rows = flat(actions, self.applied.count, np.float64)
        return library(rows).where(constant(self.is_whole, rows), library(rows).round(rows), rows)
