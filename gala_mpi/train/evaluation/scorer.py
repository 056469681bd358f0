"""What becomes of the episodes of an evaluation during training, wherever they were played. Local."""

from __future__ import annotations

import logging
from statistics import fmean

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.episode_means import SUCCESS, info_means
from gala_mpi.evaluation.episodes import PlayedEpisode, cap_failures, shortfalls
from gala_mpi.runs.checkpoint import Checkpoint
from gala_mpi.train.callbacks.base import Dispatcher
from gala_mpi.train.rank import STUCK_FILES, Rank
from gala_mpi.train.result import Score

log = logging.getLogger(__name__)


class Scorer:
    """Records evaluations, keeps the best checkpoint, and tells the callbacks. It appends to `scores`."""

    def __init__(self, rank: Rank, events: Dispatcher, scores: list[Score]) -> None:
        self._rank = rank
        self._events = events
        self._scores = scores
        self._warned: set[str] = set()
        self._best_failure_share = 1.0

    def warn_once(self, subject: str, text: str) -> None:
        """Log the first warning on each subject."""
        if subject not in self._warned:
            self._warned.add(subject)
            log.warning("%s", text)

    def record(self, snapshot: Checkpoint, total_steps: int, episodes: list[PlayedEpisode]) -> None:
        """Take at least one episode of the policy that the run had after so many steps."""
        rank = self._rank
        facts = snapshot.facts
        environment = rank.config.environment
        has_failed = kind_of(environment).has_failed
        failure_share = fmean(one.failed or has_failed(one.values) for one in episodes)
        episodes = cap_failures(episodes, episodes, environment)
        returns = tuple(one.episode_return for one in episodes)
        lengths = [one.length for one in episodes]
        means = info_means([one.values for one in episodes])
        values = {key: mean.value for key, mean in means.items()}
        if self._scores and SUCCESS in self._scores[-1].values:
            values.setdefault(SUCCESS, 0.0)
        score = Score(total_steps, fmean(returns), returns, values, sum(one.cut for one in episodes))
        for subject, text in shortfalls(episodes):
            self.warn_once(subject, f"evaluation: {text}")
        with rank.handover.locked(), rank.limit(STUCK_FILES):
            rank.metrics.note_evaluation(facts.time_s, facts.update, total_steps, returns, lengths, values)
            # If all episodes have failed, nothing bounds their returns, and no sound policy might ever beat them.
            if failure_share < 1 and failure_share <= self._best_failure_share:
                rank.checkpointer.keep_if_best(snapshot, score.mean_return)
                if rank.checkpointer.best_return == score.mean_return:
                    self._best_failure_share = failure_share
        self._scores.append(score)
        self._events.emit_directly("on_evaluation", score)
