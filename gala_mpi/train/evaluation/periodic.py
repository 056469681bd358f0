"""--eval-every: when the policy is evaluated during training, and what becomes of the episodes."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from statistics import fmean

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.episode_means import SUCCESS, info_means
from gala_mpi.evaluation.episodes import PlayedEpisode, cap_failures, shortfalls
from gala_mpi.runs.checkpoint import Checkpoint, Tensors
from gala_mpi.train.callbacks.base import Callback
from gala_mpi.train.callbacks.state import TrainingState
from gala_mpi.train.evaluation.evaluator import EpisodeRunner
from gala_mpi.train.result import Score
from gala_mpi.train.trainer import Trainer

log = logging.getLogger(__name__)


class PeriodicEvaluation(Callback, ABC):
    """Takes snapshots of the policy, and scores each once its episodes are there. The best becomes a checkpoint.

    Evaluations are numbered, and scored in that order. A subclass says when one is due, and where its episodes run.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._config = trainer.config
        self._position = trainer.position
        self._lock = trainer.lock
        # For each evaluation's number: the steps of all ranks at that time, and this rank's policy.
        self._pending: dict[int, tuple[int, Checkpoint]] = {}
        self._warned: set[str] = set()
        self._best_failure_share = 1.0

    @abstractmethod
    def _begin_due(self, state: TrainingState) -> None:
        """Call `_begin` for each evaluation that is due."""

    @abstractmethod
    def _submit(self, number: int, tensors: Tensors) -> None:
        """Have the episodes of an evaluation run, with the policy among these tensors of a checkpoint."""

    @abstractmethod
    def _take_episodes(self, number: int) -> list[PlayedEpisode] | None:
        """Return the episodes of an evaluation that this rank is to score, or None if they are not all there."""

    def on_update(self, state: TrainingState) -> None:
        """Score the evaluations that have finished, and begin those that are due."""
        self._score_finished()
        self._begin_due(state)
        # A rank that evaluates by itself does so now.
        self._score_finished()

    def _begin(self, number: int, state: TrainingState) -> None:
        with self._lock.held():
            snapshot = self._trainer.checkpointer.snapshot(
                state.update, state.agent_steps, state.time_s, self._position.noise
            )
        self._pending[number] = state.total_steps, snapshot
        self._submit(number, snapshot.tensors)

    def _score_finished(self) -> None:
        for number in list(self._pending):
            episodes = self._take_episodes(number)
            if episodes is None:
                return
            total_steps, snapshot = self._pending.pop(number)
            if episodes:
                self._score(snapshot, total_steps, episodes)

    def _score(self, snapshot: Checkpoint, total_steps: int, episodes: list[PlayedEpisode]) -> None:
        """Record an evaluation, keep its policy if it is the best, and tell the callbacks."""
        environment = self._config.environment
        recorder = self._trainer.recorder
        checkpointer = self._trainer.checkpointer
        has_failed = kind_of(environment).traits.has_failed
        failure_share = fmean(episode.failed or has_failed(episode.values) for episode in episodes)
        episodes = cap_failures(episodes, episodes, environment)
        returns = tuple(episode.episode_return for episode in episodes)
        lengths = [episode.length for episode in episodes]
        values = {key: mean.value for key, mean in info_means([episode.values for episode in episodes]).items()}
        if recorder.scores and SUCCESS in recorder.scores[-1].values:
            values.setdefault(SUCCESS, 0.0)
        score = Score(total_steps, fmean(returns), returns, values, sum(episode.cut for episode in episodes))
        for subject, text in shortfalls(episodes):
            self._warn_once(subject, f"evaluation: {text}")
        with self._lock.held(), self._trainer.deadlines.files():
            recorder.metrics.note_evaluation(
                snapshot.facts.time_s, snapshot.facts.update, total_steps, returns, lengths, values=values
            )
            # If all episodes have failed, nothing bounds their returns, and no sound policy might ever beat them.
            if failure_share < 1 and failure_share <= self._best_failure_share:
                checkpointer.keep_if_best(snapshot, score.mean_return)
                if checkpointer.best_return == score.mean_return:
                    self._best_failure_share = failure_share
        recorder.scores.append(score)
        self._trainer.callbacks.emit_directly("on_evaluation", score)

    def _warn_once(self, subject: str, text: str) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            log.warning("%s", text)


class EvaluationOnNewSimulators(PeriodicEvaluation):
    """Has a `runner` do one evaluation at a time, and one of the final policy."""

    def __init__(self, trainer: Trainer, runner: EpisodeRunner) -> None:
        super().__init__(trainer)
        self._runner = runner
        self._interval = trainer.config.run.eval_every or 1
        start = trainer.position.start
        self._latest = (start.total_steps - sum(start.kept)) // self._interval
        self._evaluated_update = start.update
        self._is_training = True

    def on_end(self, state: TrainingState) -> None:
        """Wait for the evaluation under way, and evaluate the final policy, unless the run was asked to stop."""
        if self._position.broken:
            return
        self._is_training = False
        self._score_finished()
        if state.update > self._evaluated_update and not self._is_cancelled():
            self._begin(self._latest + 1, state)
            self._score_finished()

    def close(self) -> None:
        """Free the runner's simulators."""
        self._runner.close()

    def _begin_due(self, state: TrainingState) -> None:
        number = state.total_steps // self._interval
        if number > self._latest and not self._pending:
            self._latest = number
            self._evaluated_update = state.update
            self._begin(number, state)
        elif number > self._latest + 1:
            hint = "raise --eval-every, or lower --eval-episodes"
            self._warn_once("--eval-every", f"training outruns evaluation, so some are skipped; {hint}")

    def _submit(self, number: int, tensors: Tensors) -> None:
        self._runner.submit(tensors)

    def _take_episodes(self, number: int) -> list[PlayedEpisode] | None:
        return self._runner.result(self._is_cancelled, wait=not self._is_training)

    def _is_cancelled(self) -> bool:
        with self._lock.held():
            return self._trainer.stop_rule.requested()
