"""How a run gets its return: from a curve of the suite's evaluations, or from the judge that its task names."""

from __future__ import annotations

import inspect
import json
import math
import os
import pkgutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import gala_mpi
from suite.plants import Array
from suite.results import NO_CONTROL, Run
from suite.tasks import NOMINAL, Act, ProcessTask, baseline, evaluate, find_task

# With a goal, the steps grow by this factor from one evaluation to the next.
GROWTH = 1.1
STRESS_WITHIN_S = 3600
# The keywords of training that an evaluation needs too.
SHARED_KEYWORDS = ("env", "env_command", "wrapper", "base_controller")


def greedy(policy: gala_mpi.TrainedPolicy) -> Act:
    """Return a policy's greedy actions as a function for one evaluation. It carries the policy's state along."""
    state = None

    def act(observations: Array) -> Any:
        nonlocal state
        actions, state = policy.predict(observations, state)
        return actions

    return act


class Curve(gala_mpi.Callback):
    """A run's evaluations on the suite's episodes: at its `points`, or until it reaches its `goal`.

    As a callback it takes the policy of rank 0. With a goal that rank evaluates at once, while the clock and the other
    ranks go on. Otherwise the policies wait for the end of training, so that nobody is held up.

    Attributes:
        next_steps: The steps after which the next evaluation is due.
        has_ended: Whether none is due any more.
    """

    def __init__(self, run: Run, built: Path) -> None:
        self._task = find_task(run.task)
        self._built = built
        self._procedure = run.procedure
        self._budget = run.budget
        self._marks = [run.budget // 2**halvings for halvings in reversed(range(run.procedure.points))]
        self._points: list[tuple[int, float | None]] = []
        self._policies: dict[int, gala_mpi.TrainedPolicy] = {}
        self._measures: dict[str, Any] = {}
        self.next_steps: float = self._marks[0] if run.procedure.goal is None else run.procedure.first_evaluation
        self.has_ended = False

    def on_update(self, state: gala_mpi.TrainingState) -> None:
        steps = state.total_steps
        has_goal = self._procedure.goal is not None
        if state.rank or self.has_ended or steps < self.next_steps or (steps >= self._budget and not has_goal):
            return
        time_s = state.time_s
        state.save_checkpoint()
        policy = gala_mpi.load_policy(state.folder, state.rank)
        if not has_goal:
            self._policies[steps] = policy
            self._pass_marks(steps)
            return
        self._measures["replay_ratio"] = round(state.losses.get("replay_ratio", 0.0), 1)
        self.add(steps, time_s, greedy(policy))
        if self.has_ended:
            state.stop()

    def add(self, steps: int, time_s: float, act: Act | None) -> None:
        """Evaluate the policy that training has after `steps` and `time_s`. None stands for one that has diverged."""
        mean_return = evaluate(self._task, self._built, act) if act else math.nan
        self._points.append((steps, mean_return if math.isfinite(mean_return) else None))
        if self._procedure.goal is None:
            self._pass_marks(steps)
            return
        reached = self._task.score(mean_return) >= self._procedure.goal
        self._measures |= {"reached": reached, "seconds": round(time_s, 1)}
        self.next_steps = max(GROWTH * steps, steps + 1)
        self.has_ended = reached or time_s >= self._procedure.most_s

    def finish(self, run: Run, folder: Path | None, keywords: dict[str, Any]) -> Run:
        """Return the result of gala-mpi's run in `folder`, which is None if it has diverged."""
        if self._procedure.goal is None or not self._points:
            for steps, policy in self._policies.items():
                self.add(steps, 0.0, greedy(policy))
            own_code: dict[str, Any] = {name: keywords.get(name) for name in ("base_controller", "network")}
            last = greedy(gala_mpi.load_policy(folder, **own_code)) if folder else None
            self.add(run.steps, math.nan, last)
        return self.result(run)

    def result(self, run: Run) -> Run:
        """Return the run with its last evaluation, and with its curve if there were several."""
        steps, mean_return = self._points[-1]
        curve = self._points if len(self._points) > 1 else []
        return replace(run, steps=steps, mean_return=mean_return, curve=curve, measures=run.measures | self._measures)

    def _pass_marks(self, steps: int) -> None:
        self.next_steps = next((mark for mark in self._marks if mark > steps), math.inf)
        self.has_ended = self.next_steps == math.inf


def judge_untrained(run: Run, built: Path) -> Run:
    """Return the result of no control, or of a controller, of which each episode has its own."""
    task = find_task(run.task)
    name = run.procedure.controller or task.controller
    if run.method != NO_CONTROL and not name:
        raise gala_mpi.UsageError(f'{run.task} has no controller; name one, as in controller = "module:name"')

    def make_controller() -> Any:
        control = pkgutil.resolve_name(name)
        return control(**run.settings) if inspect.isclass(control) or run.settings else control

    if task.judge == "eval":
        # A baseline may also be a constant action.
        control = "zero" if run.method == NO_CONTROL else make_controller() if run.settings else name
        evaluation = gala_mpi.evaluate(baseline=[control], **task.keywords(built))
        return replace(run, mean_return=evaluation.mean_return)
    if run.method == NO_CONTROL:
        return replace(run, mean_return=baseline(task, built))
    if isinstance(task, ProcessTask):
        return judge_process(run, task, built, lambda: separately(make_controller, task.episodes))
    return replace(run, mean_return=evaluate(task, built, separately(make_controller, task.episodes)))


def separately(make_controller: Callable[[], Any], episodes: int) -> Act:
    """Return the actions for one evaluation, in which each episode has a controller of its own."""
    controllers = [make_controller() for _ in range(episodes)]
    return lambda observations: [control(row) for control, row in zip(controllers, observations, strict=True)]


def judge_process(run: Run, task: ProcessTask, built: Path, make_act: Callable[[], Act]) -> Run:
    """Return the run with its nominal return, and with the measures of that case and of each stress."""
    cases = task.measure(built, make_act)
    return replace(run, mean_return=cases[NOMINAL]["return"], measures=run.measures | cases)


def _judge_by_eval(run: Run, folder: Path, keywords: dict[str, Any]) -> Run:
    """Run the default episodes of `gala-mpi eval`. The measures are about the first actuator, and the baselines."""
    shared = {name: keywords[name] for name in SHARED_KEYWORDS if name in keywords}
    baselines = [pkgutil.resolve_name(name) if ":" in name else name for name in find_task(run.task).baselines]
    evaluation = gala_mpi.evaluate(folder, baseline=baselines, **shared)
    measures = run.measures | vars(evaluation.actuators[0])
    for other in evaluation.baselines.values():
        measures[other.policy] = {"mean_return": other.mean_return, **vars(other.actuators[0])}
    return replace(run, mean_return=evaluation.mean_return, measures=measures)


def _judge_by_stress(run: Run, folder: Path, keywords: dict[str, Any]) -> Run:
    """Run `gala-mpi eval --stress`. The measures are the mean returns under each disturbance that can be applied."""
    command = [sys.executable, "-P", "-m", "gala_mpi", "eval", str(folder), "--env", keywords["env"]]
    command += ["--episodes", str(find_task(run.task).episodes), "--stress", "--json"]
    # `os.environ` lacks what MPI has set since this process began.
    done = subprocess.run(command, env=os.environ, check=True, stdout=subprocess.PIPE, timeout=STRESS_WITHIN_S)
    cases = json.loads(done.stdout)["stress"]["conditions"]
    measures = {case["label"]: round(case["returns"][0], 3) for case in cases if case["returns"]}
    return replace(run, mean_return=measures["none"], measures=measures)


def _judge_by_training(run: Run, folder: Path, _keywords: dict[str, Any]) -> Run:
    # This imports pandas and the analysis, which the other tasks can do without.
    from suite.measures import measure_game

    return measure_game(run, folder)


JUDGES: dict[str, Callable[[Run, Path, dict[str, Any]], Run]] = {
    "eval": _judge_by_eval,
    "stress": _judge_by_stress,
    "training": _judge_by_training,
}
