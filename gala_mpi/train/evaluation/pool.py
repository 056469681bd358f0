"""Which ranks play the episodes of an evaluation, and those that have arrived from them."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.settings.environment import info_keys

# In the place of an evaluation's number: this is the rank's last row.
ENDED = -1


def episode_row(log_info: Sequence[str]) -> np.dtype[np.void]:
    """Make the type of what is sent of an episode. Its `values` are those of the info keys, or NaN."""
    counts = [(name, "<i8") for name in ("evaluation", "rank", "length", "cut")]
    return np.dtype([*counts, ("episode_return", "<f8"), ("values", "<f8", (len(info_keys(log_info)),))])


class EpisodePool:
    """Deals the episodes of evaluations out to the ranks, and collects those that arrive from them.

    Args:
        ranks: The number of ranks. Rank r has condition r modulo `conditions`.
        conditions: The number of operating conditions.
        episodes: The number of each evaluation's episodes in each condition.
        log_info: The run's --log-info.

    Attributes:
        ended: The ranks whose last row has arrived.
    """

    def __init__(self, ranks: int, conditions: int, episodes: int, log_info: Sequence[str]) -> None:
        self._ranks = ranks
        self._conditions = conditions
        self._episodes = episodes
        self._keys = info_keys(log_info)
        self._row = episode_row(log_info)
        self._arrived: dict[int, dict[int, list[PlayedEpisode]]] = defaultdict(lambda: defaultdict(list))
        self.ended: set[int] = set()

    def share(self, evaluation: int, rank: int) -> int:
        """Count the episodes that a rank runs. They are dealt in turn, and each evaluation continues where the last
        ended.
        """
        place, condition = divmod(rank, self._conditions)
        runners = len(range(condition, self._ranks, self._conditions))
        return len(range((place - evaluation * self._episodes) % runners, self._episodes, runners))

    def rows(self, rank: int, episodes: Sequence[tuple[int, PlayedEpisode]]) -> Array:
        """Make the rows (n,) of a rank's episodes, each of which comes with the number of its evaluation."""
        rows = np.zeros(len(episodes), self._row)
        for place, (evaluation, one) in enumerate(episodes):
            values = [one.values.get(key, math.nan) for key in self._keys]
            rows[place] = evaluation, rank, one.length, one.cut, one.episode_return, values
        return rows

    def last_row(self, rank: int) -> Array:
        """Make the row (1,) which says that no other follows from this rank."""
        return self.rows(rank, [(ENDED, PlayedEpisode(0, 0.0, 0, cut=False))])

    def add(self, rows: Array) -> None:
        """Take in rows (n,) of any ranks."""
        for evaluation, rank, length, cut, episode_return, values in rows.tolist():
            if evaluation == ENDED:
                self.ended.add(rank)
                continue
            given = {key: float(value) for key, value in zip(self._keys, values, strict=True) if not math.isnan(value)}
            self._arrived[evaluation][rank].append(PlayedEpisode(0, episode_return, length, bool(cut), values=given))

    def is_complete(self, evaluation: int, lost: Collection[int]) -> bool:
        """Return whether each rank has run its share, has ended, or is `lost`."""
        arrived = self._arrived[evaluation]
        awaited = set(range(self._ranks)).difference(self.ended, lost)
        return all(len(arrived[rank]) >= self.share(evaluation, rank) for rank in awaited)

    def take(self, evaluation: int) -> list[PlayedEpisode]:
        """Remove an evaluation's episodes, and return them ordered by condition and rank.

        Where some are missing, each condition keeps as many as the one with the fewest, so that all count alike.
        """
        arrived = self._arrived.pop(evaluation, {})
        by_condition = [
            [one for rank in range(condition, self._ranks, self._conditions) for one in arrived.get(rank, ())]
            for condition in range(self._conditions)
        ]
        fewest = min(map(len, by_condition))
        return [one for episodes in by_condition for one in episodes[:fewest]]
