"""Counts a rank's steps and episodes as they happen, also within an update. Local."""

from __future__ import annotations

from gala_mpi.envs.environments import Episode
from gala_mpi.train.rank import Rank


class Tally:
    """The heartbeat thread may call `publish` and `record`; all else is for the loop."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._position = rank, rank.position
        self._batch = rank.simulators.count * rank.config.learner.rollout_steps
        self.episodes: list[Episode] = []
        """Those that have ended in the update under way."""
        self._published = self._longest = 0

    def count(self, steps: int, episodes: list[Episode]) -> None:
        """Add to the update under way. Episodes get their rows at once."""
        position = self._position
        position.under_way += steps
        if episodes:
            self.episodes += episodes
            whole = [episode for episode in episodes if not episode.broken]
            self._rank.metrics.note_episodes(position.now_s(), position.update + 1, position.paid_steps, whole)

    def finish_update(self, steps: int, episodes: list[Episode]) -> None:
        """Count a whole update, with what it has not told `count` of."""
        position = self._position
        self.count(steps - position.under_way, episodes[len(self.episodes) :])
        position.update, position.agent_steps, position.under_way = position.update + 1, position.paid_steps, 0
        if self.episodes:
            self._publish_episodes()
            self._rank.checkpointer.settle()
            self._rank.parts.run_table.settle()
            self._rank.parts.stopwatch.lap("record")
        self.episodes, self._published = [], 0

    def publish(self) -> None:
        """Let checkpoints and the other ranks know of the update under way. Short updates spare themselves that."""
        self._rank.parts.run_table.note_steps(self._position.paid_steps)
        self._publish_episodes()

    def record(self) -> None:
        """Publish, and add a row to the table `progress`."""
        self.publish()
        position, total = self._position, self._rank.parts.run_table.total_steps
        update, share = position.update + bool(position.under_way), position.under_way / self._batch
        self._rank.metrics.note_progress(position.now_s(), update, position.paid_steps, total, share)

    def _publish_episodes(self) -> None:
        new = [episode for episode in self.episodes[self._published :] if not episode.broken]
        rank, self._published = self._rank, len(self.episodes)
        self._longest = max([self._longest, *(episode.length for episode in new)])
        # Without new episodes too: one under way may have become overdue.
        if self._longest:
            overdue = rank.simulators.oldest_episode > 2 * self._longest
            rank.checkpointer.note_episodes(new, overdue)
            rank.parts.run_table.note_episodes(new, overdue)
