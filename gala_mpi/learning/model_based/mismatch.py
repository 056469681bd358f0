"""--disturb in imagination: each rollout has its own sensor noise, delay and gain, and no real step has any.

As under `eval --stress`, the policy's window, its *view*, then has the noisy sensors and the actions that it commanded.
The plant's window has the true sensors and the actions that arrived. All values are in the model's units.

A batch has N rows and T steps. There are n transitions, D sensors and A actuators, and a window has W numbers.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from gala_mpi.control.disturbances import RECENT_EPISODES, Spread, draw_strengths, neutral_action
from gala_mpi.control.history import HistoryLayout
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.learning.model_based.experience import Experience, tensor


class Mismatch(NamedTuple):
    """What comes between the policy and the plant in N rollouts.

    Attributes:
        views: The policy's windows (N, W) at the start.
        commands: Its last actions (N, A) before the start.
        delays: (T, N), 1 where the command of the step before arrives, and else 0.
        gains: Those of the actuators (N,).
        noise: That of the sensors (T, N, D) after each step.
        rest: The action (A,) that no gain changes.
        bounds: Those of the sensors (2, D).
    """

    views: torch.Tensor
    commands: torch.Tensor
    delays: torch.Tensor
    gains: torch.Tensor
    noise: torch.Tensor
    rest: torch.Tensor
    bounds: torch.Tensor

    def arriving(self, step: int, commands: torch.Tensor, earlier_commands: torch.Tensor) -> torch.Tensor:
        """Return the actions (N, A) that reach the plant, as `Actuators.arriving` does."""
        due = torch.where(self.delays[step, :, None] != 0, earlier_commands, commands)
        return _amplified(due, self.gains[:, None], self.rest)

    def shown(self, step: int, sensors: torch.Tensor) -> torch.Tensor:
        """Return what the policy sees of the sensors (N, D) after that step, as `with_noise` does."""
        return _with_noise(sensors, self.noise[step], self.bounds)


def _amplified(actions: torch.Tensor, gains: torch.Tensor, rest: torch.Tensor) -> torch.Tensor:
    return (rest + gains * (actions - rest)).clamp(-1, 1)


def _with_noise(sensors: torch.Tensor, noise: torch.Tensor, bounds: torch.Tensor) -> torch.Tensor:
    low, high = bounds
    return (sensors + noise).clamp(sensors.minimum(low), sensors.maximum(high))


class Mismatches:
    """Draws them for rollouts from the `experience` of the transitions `rows` (n,), which have these `successors`."""

    def __init__(
        self,
        experience: Experience,
        rows: Array,
        successors: Array,
        *,
        observations: Observations,
        actions: Actions,
        layout: HistoryLayout,
    ) -> None:
        sensors = layout.observation_columns
        units = experience.units
        scales = units.scales[sensors]
        self._experience = experience
        self._layout = layout
        self._ages = torch.from_numpy(_ages(rows, successors, layout))
        self._deviations = tensor(_recent_deviations(rows, layout) / scales)
        self._ratios = tensor(units.change / scales)
        self._rest = tensor(actions.encode(neutral_action(actions).ravel()))
        # Bounds near the limit of float32 become infinite.
        with np.errstate(over="ignore"):
            self._bounds = tensor((observations.bounds[:, sensors] - units.centres[sensors]) / scales)

    def draw(self, starts: torch.Tensor, steps: int, generator: np.random.Generator) -> Mismatch:
        """Draw the mismatch of rollouts that take `steps` steps from the transitions `starts` (N,)."""
        layout = self._layout
        strengths = draw_strengths(generator, len(starts))
        shape = 1 + layout.changes + steps, len(starts), layout.observation_size
        noise = tensor(generator.standard_normal(shape, np.float32)) * tensor(strengths.noise[:, None])
        past_noise, later_noise = (noise * self._deviations).split_with_sizes([1 + layout.changes, steps])
        gains = tensor(strengths.gains)
        delays = tensor(strengths.delays).repeat(steps, 1)
        # An episode's first action arrives at once.
        delays[0] *= self._ages[starts] > 0
        commands = self._past_commands(starts, delays[0], gains)
        views = torch.cat([*self._past_readings(starts, past_noise), *commands[: layout.actions]], 1)
        return Mismatch(views, commands[0], delays, gains, later_noise, self._rest, self._bounds)

    def _past_readings(self, starts: torch.Tensor, noise: torch.Tensor) -> torch.Tensor:
        """Return the real sensors and their last C changes (1 + C, N, D), had they had this noise (1 + C, N, D)."""
        layout = self._layout
        real = self._experience.windows[starts, : layout.change_columns.stop]
        readings = real.view(len(starts), -1, layout.observation_size).transpose(0, 1)
        newest = readings[:1]
        changes = readings[1:]
        sensors = torch.cat([newest, newest - self._ratios * changes.cumsum(0)])
        errors = _with_noise(sensors, noise, self._bounds) - sensors
        noisy_changes = changes - errors.diff(dim=0) / self._ratios
        return torch.cat([newest + errors[:1], self._within_episodes(starts, noisy_changes)])

    def _past_commands(self, starts: torch.Tensor, delays: torch.Tensor, gains: torch.Tensor) -> torch.Tensor:
        """Return the last M commands (M + 1, N, A) that would have caused the real actions, and a spare one.

        Under a delay the newest is still on its way: it is the one that causes the real action of the start.
        """
        layout = self._layout
        experience = self._experience
        past = experience.windows[starts, layout.action_columns]
        present = experience.actions[starts]
        late = torch.cat([present, past], 1)
        prompt = torch.cat([past, present], 1)
        arrived = torch.where(delays[:, None] != 0, late, prompt).view(len(starts), -1, layout.action_size)
        return self._within_episodes(starts, _amplified(arrived.transpose(0, 1), 1 / gains[:, None], self._rest))

    def _within_episodes(self, starts: torch.Tensor, history: torch.Tensor) -> torch.Tensor:
        """Return the history (K, N, ...), newest first, with 0 for what lies before an episode's start."""
        is_within = torch.arange(len(history))[:, None] < self._ages[starts]
        return (history * is_within[..., None]).contiguous()


def _ages(rows: Array, successors: Array, layout: HistoryLayout) -> Array:
    """Return how many steps of its episode lie before each transition (n,), up to one more than a window has."""
    oldest = max(layout.changes, layout.actions) + 1
    continues = successors != np.arange(len(rows))
    # A transition may lack a predecessor only because that was lost or displaced. Then its window has a history.
    is_first = np.count_nonzero(rows["observation"][:, layout.observation_size :], axis=1) == 0
    is_first[successors[continues]] = False
    ages = np.full(len(rows), oldest)
    reached = np.flatnonzero(is_first)
    for age in range(oldest):
        ages[reached] = age
        reached = successors[reached[continues[reached]]]
    return ages


def _recent_deviations(rows: Array, layout: HistoryLayout) -> Array:
    """Return the deviations (D,) of the sensors in the recent episodes, which scale real noise too."""
    ends = np.flatnonzero(rows["terminated"] | rows["truncated"])
    first = ends[-RECENT_EPISODES - 1] + 1 if len(ends) > RECENT_EPISODES else 0
    spread = Spread(layout.observation_size)
    spread.note(rows["observation"][first:, layout.observation_columns])
    return spread.deviations()
