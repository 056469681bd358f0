"""Task files: an FMU or an OpenFOAM case, with the signals, actions and reward that a TOML file names. Local."""

from __future__ import annotations

import contextlib
import logging
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from gala_mpi.envs.instance import Instance, current_instance
from gala_mpi.envs.kinds.kind import Kind
from gala_mpi.envs.reward_terms import KnownReward
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.plants.known_reward import known_reward
from gala_mpi.plants.plant_env import FAILED, PlantEnv
from gala_mpi.plants.rates import check_limited, limit_settings
from gala_mpi.plants.stored_step import settle_substeps, stored_substeps
from gala_mpi.plants.stored_task import changed_parts, store_task, stored_conditions
from gala_mpi.plants.task_file import about_task
from gala_mpi.plants.wiring import Task, load_task
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.conditions import Condition, combined
from gala_mpi.settings.keywords import keyword

DURATION = "duration"
RECORD = "record"
log = logging.getLogger(__name__)


class TaskFileKind(Kind):
    """The environment is the path of a task file."""

    starts_anywhere = False
    chooses_algorithm = True
    evaluates_on_own = True
    forgets_episodes = True
    recording_keywords = (RECORD,)
    # A condition can change neither `observe` nor [actions].
    knows_spaces = True

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """A plant itself is claimed too, so that its user learns of task files."""
        with contextlib.suppress(OSError):
            if Path(config.env, "system/controlDict").exists():
                return True
        return config.is_task_file or config.env.lower().endswith(".fmu")

    @property
    def _path(self) -> Path:
        if not self.config.is_task_file:
            command = f"gala-mpi inspect {shlex.quote(self.config.env)} > task.toml"
            raise ConfigError.because("env", f"a plant needs a task file; draft one with {command}, and name that")
        return at_home("env", Path(self.config.env))

    @property
    def _task(self) -> Task:
        """The task in the first condition, which evaluations play."""
        return self._task_in(self.conditions()[0])

    def _task_in(self, condition: Condition) -> Task:
        plain = load_task(self._path)
        is_declared = any(one.name == condition.name for one in plain.file.conditions)
        return load_task(self._path, condition) if is_declared or condition.changes else plain

    def _tasks_in(self, conditions: Iterable[Condition]) -> dict[str, Task]:
        return {one.name: self._task_in(one) for one in conditions}

    def _changed_parts(self, run: Path, conditions: Iterable[Condition]) -> str:
        return changed_parts(run, load_task(self._path), self._tasks_in(conditions))

    def conditions(self) -> list[Condition]:
        """With those of the file."""
        return combined(self.config.condition, self.config.unseen_condition, load_task(self._path).file.conditions)

    def check_condition(self, condition: Condition) -> None:
        """Read the task in it."""
        try:
            task = self._as_played(self._task_in(condition))
            check_limited(task, self.config.max_action_change, self.config.initial_action)
        except ValueError as error:
            raise ConfigError.because("env_kwargs", f"in the condition {condition.name}, {error}") from error

    def was_trained_in(self, condition: Condition, run: Path, trained: EnvironmentConfig) -> bool:
        """The file may have been edited since, so the run's digests decide."""
        return stored_conditions(run).get(condition.name) == self._task_in(condition).digests

    def options_of(self, instance: Instance) -> dict[str, Any]:
        """A condition changes keys of the file instead."""
        return dict(keyword(text, instance) for text in self.config.env_kwargs)

    def default_settings(self) -> dict[str, Any]:
        """A worker keeps native code out of the rank, which can then learn while the plant computes."""
        settings = {"workers": 1, "log_info": (FAILED,)}
        # `check` reports a task that cannot be read.
        with contextlib.suppress(ConfigError):
            if self._task.file.model.occupies_cores:
                settings["total_simulators"] = 1
        return settings

    def limit_settings(self) -> dict[str, Any]:
        """Those of [max_rates], from the values that the actions have during the warm-up."""
        return limit_settings(self._task, self.config)

    def check(self, *, dry: bool = False) -> None:
        """Read the task and the plant's description. None of the plant's code runs."""
        self.check_ranks()
        task = self._task
        allowed = [DURATION, *([RECORD] if task.file.model.can_record else [])]
        if self.options_of(Instance()).keys() - allowed:
            remedy = "set values in its [parameters]"
            raise ConfigError.because("env_kwargs", f"a task file takes only {' and '.join(allowed)}; {remedy}")
        try:
            self._as_played(task)
        except ValueError as error:
            raise ConfigError.because("env_kwargs", str(error)) from error

    def _as_played(self, task: Task) -> Task:
        """The task, with the duration of --env-kwargs. Raises ValueError."""
        options = self.options_of(Instance())
        return task.lasting(options[DURATION]) if DURATION in options else task

    def with_episodes_of(self, steps: int) -> EnvironmentConfig:
        """The series must be long enough for that, from some of an evaluation's starts."""
        task = self._task
        duration_s = steps * task.file.timing.period_s
        config = self.config
        try:
            task.lasting(duration_s)
        except ValueError:
            if (starts := task.starts_fitting(duration_s)) is None:
                raise
            config = self._starting_within(*starts)
            if starts != task.series_starts(evaluation=True):
                log.warning(
                    "episodes of %g s start only within [%g, %g] s, so that they fit the series", duration_s, *starts
                )
        others = [text for text in self.config.env_kwargs if keyword(text, Instance())[0] not in (DURATION, RECORD)]
        return replace(config, max_episode_steps=None, env_kwargs=(*others, f"{DURATION}={duration_s!r}"))

    def _starting_within(self, low_s: float, high_s: float) -> EnvironmentConfig:
        """The settings of the first condition alone, with this range of starts in the series."""
        first = self.conditions()[0]
        changes = {change.partition("=")[0]: change for change in first.changes}
        changes |= {key: f"{key}={[low_s, high_s]}" for key in ("series.start", "series.evaluation_start")}
        narrowed = replace(first, changes=tuple(changes.values()))
        return replace(self.config, condition=narrowed.texts, unseen_condition=())

    def warn_of_settings(self) -> None:
        """Name inputs that nothing sets, and a recording that is not made."""
        tasks = self._tasks_in(self.conditions()).values()
        for warning in dict.fromkeys(text for task in tasks for text in task.warnings()):
            log.warning("%s: %s", self.config.env, warning)
        folder = _record_folder(self.options_of(Instance()))
        if folder and folder.exists():
            log.warning("--env-kwargs: %s exists, so no episode is recorded; name a new folder", folder)

    def make(self, options: dict[str, Any]) -> PlantEnv:
        """Open the plant, with the run's solver step or else with one that a trial finds."""
        if options.get("render_mode"):
            raise ConfigError.because("video", "a task file's plant has no pictures; draw its signals with --plot")
        instance = current_instance()
        condition = self.condition_of(instance)
        task = self._task_in(condition)
        made_later = instance.restarts or instance.evaluation
        if made_later and (changed := self._changed_parts(instance.root, [condition])):
            raise ConfigError.because("env", f"{changed} changed during the run; undo that, and resume it")
        with about_task(task.file.path):
            substeps = settle_substeps(task, instance)
        return PlantEnv(self._as_played(task), instance, substeps, record=_record_folder(options))

    def verify(self, instance: Instance) -> list[str]:
        """Compare each distinct plant of the conditions with the user's own."""
        tasks = {task.digests["plant"]: task for task in self._tasks_in(self.conditions()).values()}
        lines = []
        for task in tasks.values():
            with about_task(task.file.path):
                lines += task.file.model.verify(task.file.timing, instance)
        return lines

    def first_lines(self, run: Path, ranks: int, evaluators: int) -> list[str]:
        """Name the solver steps that the run has stored."""
        steps = {
            name: f"{task.file.timing.period_s / substeps:g} s"
            for name, task in self._tasks_in(self.training_conditions()).items()
            if (substeps := _stored_substeps(run, task))
        }
        if len(set(steps.values())) > 1:
            return [f"solver step: {', '.join(f'{step} in {name}' for name, step in steps.items())}"]
        return [f"solver step: {step}" for step in set(steps.values())]

    @property
    def may_share_state(self) -> bool:
        """A plant that runs as a program of its own shares nothing with the others."""
        return not self._task.file.model.occupies_cores

    @property
    def evaluation_starts(self) -> int | None:
        """The plant's own starts, unless the task draws values."""
        task = self._task
        ranges = [*task.file.random.values(), *task.file.set_points.values(), task.series_starts(evaluation=True)]
        return task.file.model.evaluation_starts if all(low == high for low, high in ranges) else None

    @property
    def most_per_process(self) -> int | None:
        """One, if the plant says so."""
        tasks = self._tasks_in(self.training_conditions()).values()
        return 1 if any(task.file.model.one_per_process for task in tasks) else None

    @property
    def holds_out(self) -> bool:
        """By `evaluation_start` or `evaluation_snapshots`, in some condition of training."""
        return any(task.holds_out for task in self._tasks_in(self.training_conditions()).values())

    def rules(self) -> dict[str, Any]:
        """The duration in periods, unless --max-episode-steps is shorter."""
        periods = self._as_played(self._task).file.timing.periods
        return {"truncated_after": min(periods, self.step_limit or periods)}

    def known_reward(self) -> KnownReward:
        """The summands of `reward` that name only observed signals, actions and constants."""
        tasks = self._tasks_in(self.training_conditions()).values()
        first, *others = (known_reward(task, self.config) for task in tasks)
        if self.config.disturb:
            return replace(first, term=None, obstacle="leave out --disturb, which hides the true signals and actions")
        if any(other != first for other in others):
            return replace(first, term=None, obstacle="add the values in which the conditions differ to observe")
        return first

    def store(self, run: Path) -> None:
        """Keep a copy of the task file, and the hashes of the task's parts."""
        store_task(run, load_task(self._path), self._tasks_in(self.training_conditions()))

    def check_resume(self, run: Path) -> list[str]:
        """Refuse a changed task: its returns and stored transitions would be mixed with the old one's."""
        trained = self.training_conditions()
        changed = self._changed_parts(run, trained)
        if not changed and (before := stored_conditions(run)) and before.keys() != {one.name for one in trained}:
            changed = f"the conditions of training ({', '.join(before)})"
        steps = [
            (limits, _stored_substeps(run, task))
            for task in self._tasks_in(trained).values()
            if (limits := task.file.model.step_limits)
        ]
        if not changed and any(limits.fixed and stored not in (None, limits.fixed) for limits, stored in steps):
            changed = "the solver step"
        if changed:
            remedy = f"undo that, or start a new run from its policy with --init-from {shlex.quote(str(run))}"
            raise ConfigError.because("resume", f"{changed} changed since the run began; {remedy}")
        if any(stored is None for _, stored in steps):
            return ["the run has stored no solver step: if it had another one, earlier returns are not comparable"]
        return []

    def warn_of_changes(self, run: Path, trained: EnvironmentConfig) -> None:
        """A policy may be tried on another task, but not unawares."""
        if changed := self._changed_parts(run, self.conditions()):
            log.warning("--env: this is not the task that the run was trained on: %s changed", changed)

    def has_failed(self, metrics: Mapping[str, float]) -> bool:
        """Every episode has the metric `failed`."""
        return bool(metrics.get(FAILED))

    def observed_means_in(self, transitions_format: int) -> bool:
        """In format 1, `observe` read the mean of each signal that has one."""
        file = self._task.file
        names = {reference.name for formula in file.observe for reference in formula.references}
        return transitions_format == 1 and not names.isdisjoint(file.model.means)

    def changed_files(self, run: Path) -> bool:
        """Whether the task file, its plant or its series differ from the run's."""
        return bool(self._changed_parts(run, self.conditions()))


def _stored_substeps(run: Path, task: Task) -> int | None:
    with about_task(task.file.path):
        return stored_substeps(run, task)


def _record_folder(options: dict[str, Any]) -> Path | None:
    return at_home("env_kwargs", Path(str(options[RECORD]))).absolute() if RECORD in options else None
