"""The replay ratio: how many gradient steps a rank must have taken since its start, and how many it may."""

from __future__ import annotations

from gala_mpi.learning.algorithms.off_policy.heuristics import HEURISTICS
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import replay_ratios


class ReplayPace:
    """Turns the job's transitions into a rank's gradient steps.

    The floor goes by the rank's own steps times the ranks, so a slow learner slows down its own simulators, and nobody
    else's. The cap goes by the transitions that have reached the rank, if those are more.
    """

    def __init__(self, config: TrainConfig) -> None:
        self._floor, self._cap = replay_ratios(config)
        self._learning_starts = config.learner.learning_starts
        self._estimated_transitions = 0.0
        self._received_transitions = 0
        # Stored transitions that earn no gradient steps: a checkpoint has learned from them, or they exceed the credit.
        self._uncredited_transitions = 0
        self.catch_up_steps = 0
        """This many gradient steps are owed for stored transitions, before the first new one is collected."""

    def begin(self, stored: int, unlearned: int) -> None:
        """Begin with a number of `stored` transitions, and owe gradient steps for the `unlearned` ones among them."""
        credited = max(min(unlearned, stored, HEURISTICS.most_credited_steps), 0)
        self._estimated_transitions = credited
        self._received_transitions = credited
        self._uncredited_transitions = stored - credited
        self.catch_up_steps = self.required_steps if self.has_enough_data else 0

    def count_estimated(self, transitions: float) -> None:
        """Count what the whole job has collected, judging by this rank's own steps."""
        self._estimated_transitions += transitions

    def count_received(self, transitions: int) -> None:
        """Count what has entered this rank's replay."""
        self._received_transitions += transitions

    @property
    def is_fixed(self) -> bool:
        """Whether the ratio is independent of the clock."""
        return self._cap == self._floor

    @property
    def credited_transitions(self) -> float:
        """The job's transitions that earn gradient steps in this start of the run."""
        return max(self._estimated_transitions, self._received_transitions)

    @property
    def transitions(self) -> float:
        """All of the job's transitions, including the stored ones."""
        return self._uncredited_transitions + self.credited_transitions

    @property
    def has_enough_data(self) -> bool:
        """Whether --learning-starts has been reached."""
        return self.transitions >= self._learning_starts

    @property
    def required_steps(self) -> int:
        """The gradient steps that the floor asks for."""
        return int(self._floor * self._estimated_transitions)

    @property
    def allowed_steps(self) -> int:
        """The gradient steps that the cap allows."""
        return self.required_steps if self.is_fixed else int(self._cap * self.credited_transitions)

    def backlog(self, gradient_steps: int) -> float:
        """Count the transitions that are yet to be learned from, once `gradient_steps` have been taken."""
        return max(self.required_steps - gradient_steps, 0) / self._floor
