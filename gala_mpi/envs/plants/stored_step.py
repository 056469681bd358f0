"""The solver steps that a run keeps, so that all its ranks, resumes and evaluations simulate the same plant.

Each task has a file in the run's folder, named by a hash of the task. A simulator that finds none plays the trial and
offers its result. Only the first offer creates the file, and every simulator then takes what the file says. Nobody
waits for another, and nobody changes a file.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from pathlib import Path

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.step_trial import NoStepError, find_substeps
from gala_mpi.envs.plants.task_file import MOST_STEPS
from gala_mpi.envs.plants.wiring import Task
from gala_mpi.files import first_line, read_file, write_new_file
from gala_mpi.formats import check_format

FOLDER = "solver-steps"
FORMAT = 1
LARGEST_BYTES = 2**10

# By the task's file name in the folder, and the trial's time limit.
_outcomes: dict[tuple[str, float], int | NoStepError] = {}


def settle_substeps(task: Task, instance: Instance, limit_s: float) -> int:
    """Return the number of solver steps in a period for this simulator. A trial may take up to `limit_s`.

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
    # A process may make a task's simulators many times, under several roots, and even after a refusal.
    key = path.name, limit_s
    if not limits.fixed and key not in _outcomes:
        try:
            _outcomes[key] = find_substeps(task, limits, instance, limit_s)
        except NoStepError as error:
            _outcomes[key] = error
    substeps = limits.fixed or _outcomes[key]
    if isinstance(substeps, NoStepError):
        raise substeps
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        write_new_file(path, json.dumps({"format": FORMAT, "steps_per_period": substeps}).encode())
    return limits.fixed or stored_substeps(instance.root, task) or substeps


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
