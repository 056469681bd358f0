"""The part of a task's reward that follows from what a policy sees and does, for a learner that imagines steps. Local.

Observations and the reward are computed from the same values, those at a period's end. So a signal in the reward is the
next observation's.
"""

from __future__ import annotations

import math

from gala_mpi.envs.reward_terms import Action, Applied, KnownReward, Sensor, Term, leaves
from gala_mpi.plants.formula import COMPARISONS, Node, Operation, Reference
from gala_mpi.plants.wiring import Task
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.text_files import excerpt

# Their values jump, so that a learned reward guides a policy better than their gradient of 0.
JUMPING = (*COMPARISONS, "and", "or", "not")


def known_reward(task: Task, config: EnvironmentConfig) -> KnownReward:
    """Return the summands of the task's reward that a window of `config`'s history and an action determine."""
    translation = _Translation(task, config)
    term, is_whole = translation.of(task.file.reward.tree)
    obstacle = "" if is_whole else translation.obstacle()
    # Stored rewards can confirm only a whole formula.
    if not is_whole and (config.wrapper or term is None or not leaves(term)):
        term = None
    return KnownReward(term, obstacle, task.highest_failure_reward)


class _Translation:
    """Turns a formula into a term, and notes what it had to leave out."""

    def __init__(self, task: Task, config: EnvironmentConfig) -> None:
        self._task = task
        self._observed = [formula.tree for formula in task.file.observe]
        self._changes, self._past_actions = config.history_lengths
        self._is_corrected = config.base_controller is not None
        self._is_limited = bool(config.max_action_change)
        self._missing: list[Reference] = []

    def obstacle(self) -> str:
        """Say what would make the whole formula known."""
        if not self._missing:
            return "a comparison has no gradient, so write it with min, max or clip"
        missing = {reference.name for reference in self._missing}
        if averaged := [name for name, mean in self._task.file.model.means.items() if mean in missing]:
            return f"it must do without {excerpt(', '.join(averaged), 200)}, whose means over a period are not observed"
        return f"add {excerpt(', '.join(dict.fromkeys(map(str, self._missing))), 200)} to observe"

    def of(self, node: Node) -> tuple[Term | None, bool]:
        """Return the summands of a node that are known, if any, and whether those are all."""
        if isinstance(node, Reference):
            term = self._signal(node)
            if term is None:
                self._missing.append(node)
            return term, term is not None
        if not isinstance(node, Operation):
            return node, True
        if node in self._observed:
            return Sensor(self._observed.index(node), 0), True
        if node.name in JUMPING:
            return None, False
        parts = list(map(self.of, node.arguments))
        is_whole = all(is_whole for _, is_whole in parts)
        is_known = is_whole or _distributes(node.name, parts)
        arguments = tuple(0.0 if term is None else term for term, _ in parts)
        has_any = any(term is not None for term, _ in parts)
        return Applied(node.name, arguments) if is_known and has_any else None, is_whole

    def _signal(self, reference: Reference) -> Term | None:
        # A constant comes last, since it may differ between operating conditions.
        for source in (self._action, self._sensor, self._constant):
            if (term := source(reference)) is not None:
                return term
        return None

    def _constant(self, reference: Reference) -> Term | None:
        name = reference.name
        file = self._task.file
        if name in file.set_points:
            low, high = file.set_points[name]
            return low if low == high else None
        variable = self._task.variables.get(name)
        if variable is None or variable.role == "output" or name in (*file.actions, *file.random, *self._task.driven):
            return None
        return float(self._task.parameters.get(name, variable.start))

    def _action(self, reference: Reference) -> Term | None:
        """The plant takes an integer rounded, and a correction added to the action of the base controller."""
        actions = self._task.file.actions
        age = round(-reference.shift_s / self._task.file.timing.period_s)
        if reference.name not in actions or self._task.variables[reference.name].type == "integer":
            return None
        index = list(actions).index(reference.name)
        if self._is_limited:
            # The policy gives only a move, and its next observation ends with the action that the plant has taken.
            return Sensor(index - len(actions), age) if age <= self._changes + 1 else None
        if age > self._past_actions or (self._is_corrected and age > self._changes):
            return None
        if not self._is_corrected:
            return Action(index, age)
        corrected = Applied("+", (Sensor(index - len(actions), age + 1), Action(index, age)))
        return Applied("clip", (corrected, *actions[reference.name]))

    def _sensor(self, reference: Reference) -> Term | None:
        period_s = self._task.file.timing.period_s
        for age in range(self._changes + 2):
            for index, tree in enumerate(self._observed):
                if not isinstance(tree, Reference) or tree.name != reference.name:
                    continue
                if math.isclose(tree.shift_s - reference.shift_s, age * period_s):
                    return Sensor(index, age)
        return None


def _distributes(name: str, parts: list[tuple[Term | None, bool]]) -> bool:
    """Whether the operation on known summands gives a summand of its result: a sum does, and a constant factor."""
    if name not in ("*", "/"):
        return name in ("+", "-", "negative")
    known = [(term, is_whole) for term, is_whole in parts if term is not None]
    factors = known[1:] if name == "/" else known
    return len(known) == 2 and any(is_whole and not leaves(term) for term, is_whole in factors)
