"""--history: a policy sees a window of its episode in the place of one observation. Local.

A window is one row of float32: the flat observation, its last changes, and the last actions, each newest first.
Observations are rounded to float32 before they are subtracted, so a window follows from the one before it. Continuous
actions stand as they were taken, from -1 to 1 between their bounds; discrete ones are one-hot. Whatever lies before
the episode's start is 0. Training, evaluation and `predict` all make their windows here.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.finite import LARGEST_OBSERVATION
from gala_mpi.envs.masks import Masked
from gala_mpi.envs.spaces import Actions, Array, Observations, has_bounds
from gala_mpi.errors import ConfigError
from gala_mpi.signals import Signal


@dataclass(frozen=True)
class HistoryLayout:
    """The columns of a window, and how it moves on. All arrays are float32.

    Between two steps an episode has a *state* (n, `state_size`): a 1, and the last window with its action added. A
    state of zeros begins an episode, as that of a recurrent policy does.

    Attributes:
        observation_size: The numbers of a flat observation, D.
        action_size: The numbers of an action, A; of a discrete one, its choices.
        changes: How many changes of the observation a window has, N.
        actions: How many actions it has, M.
    """

    observation_size: int
    action_size: int
    changes: int
    actions: int

    @classmethod
    def of(cls, config: EnvironmentConfig, windows: Observations, actions: Actions) -> HistoryLayout:
        """The layout of the spaces that an algorithm is given. Without a history, a window is just the observation."""
        changes, past_actions = config.history_lengths
        action_size = _size_in_window(actions)
        observed = math.prod(windows.unmasked.shape) - past_actions * action_size
        return cls(observed // (1 + changes), action_size, changes, past_actions)

    @property
    def observation_columns(self) -> slice:
        """The D columns of the newest observation."""
        return slice(0, self.observation_size)

    @property
    def change_columns(self) -> slice:
        """The N * D columns of the changes."""
        return slice(self.observation_size, (1 + self.changes) * self.observation_size)

    @property
    def action_columns(self) -> slice:
        """The M * A columns of the actions."""
        return slice(self.change_columns.stop, self.size)

    @property
    def size(self) -> int:
        """The numbers of a window."""
        return (1 + self.changes) * self.observation_size + self.actions * self.action_size

    @property
    def state_size(self) -> int:
        """The numbers of a state."""
        return 1 + self.size

    def windows(self, states: Array, observations: Array) -> Array:
        """The windows (n, size) of episodes with these states, which now show `observations` (n, D)."""
        begun = states[:, :1] != 0
        before = states[:, 1:]
        changes = np.where(begun, change(before[:, self.observation_columns], observations), 0)
        recent = _pushed(changes, before[:, self.change_columns])
        return np.concatenate([observations, recent, before[:, self.action_columns]], 1, dtype=np.float32)

    def states(self, windows: Array, actions: Array) -> Array:
        """The states after `actions` (n, A), in the window's units, were taken at these windows."""
        recent = _pushed(actions, windows[:, self.action_columns])
        begun = np.ones((len(windows), 1))
        return np.concatenate([begun, windows[:, : self.action_columns.start], recent], 1, dtype=np.float32)

    def advance(self, windows: Array, actions: Array, next_observations: Array) -> Array:
        """The windows (n, size) one step later in their episodes."""
        return self.windows(self.states(windows, actions), next_observations)


def change(before: Array, after: Array) -> Array:
    """The difference of observations, within the range of float32."""
    # What follows a termination need not be finite.
    with np.errstate(over="ignore", invalid="ignore"):
        return np.asarray(np.minimum(np.maximum(after - before, -LARGEST_OBSERVATION), LARGEST_OBSERVATION))


def _pushed(newest: Array, older: Array) -> Array:
    return np.concatenate([newest, older], 1)[:, : older.shape[1]]


def _size_in_window(actions: Actions) -> int:
    return sum(actions.choices) or actions.count


class History:
    """Windows of so many `changes` and `past_actions` in an environment of these spaces. Raises ConfigError for images.

    Attributes:
        layout: The columns of a window.
        plain: The environment's observations, without action masks.
        observations: What the policy sees: windows, which action masks follow if there are any.
        actions: The environment's actions, with the scaling that they have in a window.
    """

    def __init__(self, changes: int, past_actions: int, observations: Observations, actions: Actions) -> None:
        self.plain = observations.unmasked
        if any(part.sides for part in self.plain.parts):
            remedy = "give --history 0, and stack frames in a --wrapper or use --core gru"
            raise ConfigError.because("history", f"it cannot hold images; {remedy}")
        self.actions = replace(Actions.of(actions.space, scaled=True), signals=actions.signals)
        self.layout = HistoryLayout(math.prod(self.plain.shape), _size_in_window(actions), changes, past_actions)
        self.observations = replace(Observations.of(self._space()), signals=self._signals())
        if observations.inner is not None:
            masked = Observations.of(Masked(self.observations.space, actions.choices))
            self.observations = replace(masked, inner=self.observations, signals=self.observations.signals)

    @classmethod
    def of(cls, config: EnvironmentConfig, observations: Observations, actions: Actions) -> History | None:
        """The history that the settings ask for, if any. Raises ConfigError."""
        return cls(*config.history_lengths, observations, actions) if any(config.history_lengths) else None

    def start(self, count: int) -> Array:
        """The states of so many episodes that begin."""
        return np.zeros((count, self.layout.state_size), np.float32)

    def shown(self, states: Array, observations: Array) -> Array:
        """The policy's rows, of the episodes' states and the environment's rows (n, ...). Action masks stay last."""
        with np.errstate(over="ignore"):
            rows = observations.reshape(len(observations), -1).astype(np.float32)
        size = self.layout.observation_size
        return np.concatenate([self.layout.windows(states, rows[:, :size]), rows[:, size:]], 1)

    def after(self, shown: Array, taken: Array) -> Array:
        """The states once the policy has seen `shown`, and the environment has `taken` actions (n, ...)."""
        return self.layout.states(shown[:, : self.layout.size], self.encode(taken))

    def encode(self, taken: Array) -> Array:
        """The environment's actions (n, ...) as they stand in a window, (n, A)."""
        space = self.actions.space
        rows = taken.reshape(len(taken), self.actions.count)
        if isinstance(space, Box):
            return self.actions.encode(np.minimum(np.maximum(rows, space.low.ravel()), space.high.ravel()))
        rows = rows.astype(np.int64) - np.ravel(getattr(space, "start", 0))
        codes = [rows[:, [index]] == np.arange(count) for index, count in enumerate(self.actions.choices)]
        return np.concatenate(codes, 1, dtype=np.float32)

    def _space(self) -> Box:
        layout = self.layout
        bounds = np.repeat([[-np.inf], [np.inf]], layout.size, 1)
        bounds[:, layout.observation_columns] = self.plain.bounds
        space = self.actions.space
        reach = np.where(has_bounds(space).ravel(), 1, np.inf) if isinstance(space, Box) else 1
        bounds[:, layout.action_columns] = np.outer([-1, 1], np.resize(reach, layout.actions * layout.action_size))
        with np.errstate(over="ignore"):
            low, high = bounds.astype(np.float32)
        return Box(low, high)

    def _signals(self) -> tuple[Signal, ...]:
        """A name for each column, for warnings."""
        layout = self.layout
        observed = [self.plain.signal(column) for column in range(layout.observation_size)]
        acted = [self.actions.signal(index).name for index in range(self.actions.count)]
        if choices := self.actions.choices:
            acted = [
                f"choice {at} of {name}" for name, count in zip(acted, choices, strict=True) for at in range(count)
            ]
        changes = [
            replace(one, name=f"change {age} of {one.name}") for age in range(1, layout.changes + 1) for one in observed
        ]
        actions = [Signal(f"{name} at step -{age}") for age in range(1, layout.actions + 1) for name in acted]
        return *observed, *changes, *actions
