"""The solver steps that a run keeps, so that all its ranks, resumes and evaluations simulate the same plant.

Each task has a file in the run's folder, named by a hash of the task. A simulator that finds none plays the trial and
offers its result. Only the first offer creates the file, and every simulator then takes what the file says. Nobody
waits for another, and nobody changes a file.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import tomllib
from pathlib import Path

from gala_mpi.envs.instance import Instance
from gala_mpi.files import first_line, read_file, write_new_file
from gala_mpi.formats import check_format
from gala_mpi.plants.plant import StepLimits
from gala_mpi.plants.step_trial import NoStepError, find_substeps
from gala_mpi.plants.task_file import MOST_STEPS
from gala_mpi.plants.wiring import Task
from gala_mpi.settings.files import CONFIG_BYTES

FOLDER = "solver-steps"
FORMAT = 1
LARGEST_BYTES = 2**10
# Runs that began with an earlier format of config.toml were trained without a trial.
CONFIG_FORMAT_WITH_TRIAL = 5
# In a simulator's folder while it plays the trial for such a run. Only that simulator and its successors use it.
BEGUN_FILE = "trial-begun"
log = logging.getLogger(__name__)

# By the task's file name in the folder.
_outcomes: dict[str, int | NoStepError] = {}


def settle_substeps(task: Task, instance: Instance) -> int:
    """Return the number of solver steps in a period for this simulator.

    Raises:
        ValueError: If the plant does not converge, or the run's file is damaged.
        OSError: If the file cannot be written.
    """
    limits = task.file.model.step_limits
    if limits is None:
        return task.file.timing.substeps
    for run in filter(None, (instance.trained_run, instance.root)):
        stored = stored_substeps(run, task)
        if stored and limits.fixed in (None, stored):
            return stored
    path = _path(instance.root, task)
    if limits.fixed:
        substeps = limits.fixed
    elif _began_without_trial(instance.trained_run or instance.root):
        substeps = _find_or_keep(task, limits, instance)
    else:
        substeps = _find_once(task, limits, instance)
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        write_new_file(path, json.dumps({"format": FORMAT, "steps_per_period": substeps}).encode())
    return limits.fixed or stored_substeps(instance.root, task) or substeps


def _find_once(task: Task, limits: StepLimits, instance: Instance) -> int:
    """Play the trial, unless this process has: it may make a task's simulators many times, even after a refusal."""
    key = _path(instance.root, task).name
    if key not in _outcomes:
        try:
            _outcomes[key] = find_substeps(task, limits, instance)
        except NoStepError as error:
            _outcomes[key] = error
    outcome = _outcomes[key]
    if isinstance(outcome, NoStepError):
        raise outcome
    return outcome


def _find_or_keep(task: Task, limits: StepLimits, instance: Instance) -> int:
    """Play the trial, and keep the task's own step if it finds none, or has cost this simulator a worker."""
    begun = instance.folder / BEGUN_FILE
    reason = "the plant has crashed or hung in the trial"
    try:
        if not begun.exists():
            begun.touch()
            return _find_once(task, limits, instance)
    # The shorter steps may provoke any error. One that the run's own step has too shows in the episodes.
    except Exception as error:
        reason = first_line(error).partition(";")[0]
    finally:
        begun.unlink(missing_ok=True)
    log.warning("the run keeps its solver step of %g s, which is unverified: %s", task.file.timing.step_s, reason)
    return task.file.timing.substeps


def _began_without_trial(run: Path) -> bool:
    """Tell by the configuration of the run's first start, which no resume changes."""
    try:
        document = tomllib.loads(read_file(run / "config.toml", CONFIG_BYTES).decode())
        return bool(document.get("format", 1) < CONFIG_FORMAT_WITH_TRIAL)
    except (OSError, ValueError, TypeError):
        return False


def stored_substeps(run: Path, task: Task) -> int | None:
    """Read the run's number of solver steps in a period, if it has one for this task. Raises ValueError."""
    path = _path(run, task)
    try:
        stored = json.loads(read_file(path, LARGEST_BYTES))
        check_format(stored["format"], FORMAT)
        substeps = stored["steps_per_period"]
        if type(substeps) is not int or not 1 <= substeps <= 4 * MOST_STEPS["solver_step"]:
            raise ValueError("it has no valid number of steps")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        remedy = "without that file, a trial finds the solver step again"
        raise ValueError(f"{path} cannot be read ({first_line(error)}); {remedy}") from error
    return substeps


def _path(run: Path, task: Task) -> Path:
    digest = hashlib.sha256(json.dumps(task.digests, sort_keys=True).encode()).hexdigest()
    return run / FOLDER / f"{digest[:16]}.json"
