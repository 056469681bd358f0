"""A rank's metrics: which values of its parts go into which row, and what its file says of the run."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, SupportsFloat

import numpy as np
import numpy.typing as npt

from gala_mpi import _native
from gala_mpi.runs.recorder import Recorder
from gala_mpi.runs.schema import LEARNED, stored_name
from gala_mpi.settings import TrainConfig
from gala_mpi.stopwatch import LEARN, PARTS, ROLLOUT, Stopwatch

if TYPE_CHECKING:
    import torch

    from gala_mpi.envs.environments import Episode
    from gala_mpi.gossip.exchange import Exchange
    from gala_mpi.gossip.parameters import FlatParameters

# Of what an exchange counts, these are no sums.
LEVELS = ("staleness", "message_age_s", "neighbour_distance")
PACKAGES = ("torch", "mpi4py", "gymnasium", "ale-py", "numpy", "h5py")


@cache
def package_versions() -> Mapping[str, str]:
    """Look up the installed versions of `PACKAGES`, which takes some milliseconds for each."""
    return {name: version(name) for name in PACKAGES}


def _number(name: str, value: Any) -> float:
    """Convert a Python or NumPy number, or an array or tensor of one element, to a float."""
    with contextlib.suppress(TypeError, ValueError, RuntimeError, OverflowError):
        number = value.item() if hasattr(value, "item") else value
        if not isinstance(number, str | bytes):
            return float(number)
    raise TypeError(f"the scalar {name!r} is a {type(value).__name__}, not one real number; record a float")


class Metrics:
    """Makes the rows of a rank's metrics file.

    Args:
        file: The file.
        config: The run's settings.
        flat: The parameters and the gradient, which are sketched.
        exchange: Has the counters of the tables `updates` and `neighbours`.
        stopwatch: Has the times of the table `profile`.
        begin_s: The training time from which sketches are drawn.
        review: Gets the metrics of every --record-every updates, to warn if learning has stalled.

    Attributes:
        levels: The columns of the last row of `updates` that are no sums.
    """

    def __init__(
        self,
        file: Recorder,
        config: TrainConfig,
        *,
        flat: FlatParameters,
        exchange: Exchange,
        stopwatch: Stopwatch,
        begin_s: float = 0.0,
        review: Callable[[int, Mapping[str, float]], None] | None = None,
    ) -> None:
        self.file = file
        self._flat = flat
        self._exchange = exchange
        self._stopwatch = stopwatch
        self._review = review
        self._record = config.record
        self._seed = config.run.seed
        first = math.ceil(begin_s / self._record.sketch_every_s)
        self._next_instants = {"sketches": first, "gradient_sketches": first}
        self.levels: dict[str, float] = {}
        self._latest: dict[str, float] = {}
        self._episodes = 0

    def note_episodes(self, time_s: float, update: int, agent_steps: int, episodes: list[Episode]) -> None:
        """Add a row for each finished episode, and one for each of its info values.

        Args:
            time_s: The training time at which they ended.
            update: The update that they belong to.
            agent_steps: This rank's steps at that time.
            episodes: The episodes.
        """
        add = self.file.append_in_order
        for one in episodes:
            add("episodes", time_s, update, agent_steps, one.env_index, one.episode_return, one.length)
            for name, value in one.values.items():
                add("episode_info", time_s, update, agent_steps, self._episodes, stored_name(name), value)
            self._episodes += 1

    def note_progress(self, time_s: float, update: int, agent_steps: int, total_steps: int, share: float) -> None:
        """Add a row to the table `progress`.

        Args:
            time_s: The training time.
            update: The update under way, or the last one.
            agent_steps: This rank's steps, including those of the update under way.
            total_steps: The steps of all ranks.
            share: The fraction of its rollout that the update under way has collected.
        """
        self.file.append_in_order("progress", time_s, update, agent_steps, total_steps, share)

    def note_scalar(self, time_s: float, update: int, agent_steps: int, name: str, value: float) -> None:
        """Add a row to the table `scalars`.

        Args:
            time_s: The training time.
            update: The number of this rank's updates.
            agent_steps: Their steps.
            name: One that cannot be stored raises ValueError.
            value: What is no number raises TypeError.
        """
        stored = stored_name(name)
        number = _number(name, value)
        self.file.append("scalars", time_s=time_s, update=update, agent_steps=agent_steps, name=stored, value=number)
        self._latest[f"scalars/{name}"] = number

    def note_evaluation(
        self,
        time_s: float,
        update: int,
        total_steps: int,
        returns: Sequence[float],
        lengths: Sequence[int],
        *,
        values: Mapping[str, float] | None = None,
    ) -> None:
        """Add a row to the table `evaluations`, and one to `evaluation_info` for each info key.

        Args:
            time_s: The training time at which the policy was copied.
            update: The number of this rank's updates at that time.
            total_steps: The steps of all ranks at that time.
            returns: The returns of at least one episode.
            lengths: The lengths of these episodes.
            values: The mean of each info key.
        """
        when = {"time_s": time_s, "update": update, "total_steps": total_steps}
        summary = {
            "mean_return": float(np.mean(returns)),
            "std_return": float(np.std(returns)),
            "mean_length": float(np.mean(lengths)),
        }
        self.file.append("evaluations", **when, episodes=len(returns), **summary)
        self._latest |= {f"evaluations/{name}": value for name, value in summary.items()}
        for name, value in (values or {}).items():
            self.file.append("evaluation_info", **when, name=stored_name(name), value=value)
            self._latest[f"evaluation_info/{name}"] = value

    def take_latest(self) -> dict[str, float]:
        """Return the newest scalars and evaluation since the last call, by their tags in TensorBoard."""
        latest = self._latest
        self._latest = {}
        return latest

    def note_update(self, time_s: float, update: int, agent_steps: int, metrics: Mapping[str, SupportsFloat]) -> None:
        """Add a row to the tables `updates` and `profile`, and one to `neighbours` for each rank that is heard.

        Args:
            time_s: The training time at which the update ended.
            update: Its number.
            agent_steps: This rank's steps.
            metrics: The algorithm's metrics. Those without a column in `updates` become scalars.
        """
        when: dict[str, Any] = {"time_s": time_s, "update": update}
        given = {name: float(term) for name, term in metrics.items()}
        if self._review is not None and update % self._record.record_every == 0:
            self._review(update, given)
        learned = {name: given.pop(name, math.nan) for name in LEARNED}
        for name, value in given.items():
            self.note_scalar(time_s, update, agent_steps, name, value)
        exchanged = vars(self._exchange.counters)
        self.levels = learned | {name: exchanged[name] for name in LEVELS}
        self.file.append(
            "updates",
            **when,
            agent_steps=agent_steps,
            rollout_s=self._stopwatch.sum(*ROLLOUT),
            learn_s=self._stopwatch.sum(*LEARN),
            **learned,
            **exchanged,
        )
        self.file.append_in_order("profile", time_s, update, *map(self._stopwatch.seconds.__getitem__, PARTS))
        for n in self._exchange.heard:
            self.file.append(
                "neighbours",
                **when,
                rank=n.rank,
                staleness=n.staleness,
                message_age_s=n.message_age_s,
                message_update=n.message_update,
                weight=n.weight,
                distance=n.distance,
                lost=n.lost,
            )

    def sketch_if_due(self, time_s: float, update: int, noise: torch.Tensor | None = None) -> None:
        """Sketch the parameters, less any `noise`, at the first call after each instant t0 + k * interval."""
        values = self._flat.host if noise is None else lambda: (self._flat.data - noise).cpu().numpy()
        self._sketch_if_due("sketches", values, time_s, update)

    def sketch_gradient_if_due(self, time_s: float, update: int) -> None:
        """Sketch the gradient for `update`, at the first call after each instant t0 + k * interval."""
        self._sketch_if_due("gradient_sketches", lambda: self._flat.grad.cpu().numpy(), time_s, update)

    def _sketch_if_due(
        self, table: str, values: Callable[[], npt.NDArray[np.float32]], time_s: float, update: int
    ) -> None:
        instant = int(time_s // self._record.sketch_every_s)
        if instant >= self._next_instants[table]:
            self._next_instants[table] = instant + 1
            sketch = np.zeros(self._record.sketch_dimension, np.float32)
            squared = _native.sketch(values(), sketch, self._seed)
            # A sketch of non-finite parameters would hide the distances of all ranks.
            if math.isfinite(squared) or table != "sketches":
                self.file.append(table, time_s=time_s, update=update, norm=math.sqrt(squared), sketch=sketch)
