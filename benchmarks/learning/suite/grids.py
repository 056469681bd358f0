"""Lists of runs, as TOML files such as those in the folder `lists`. This one has 72 runs:

    [common]
    total_steps = 2_000_000

    [[grid]]
    seed = [1, 2, 3]
    task = ["MinAtar/Breakout-v1", "MinAtar/Asterix-v1"]
    ranks = [4, 16]
    exchange = ["gossip", "allreduce"]
    learning_rate = [0.0003, 0.001, 0.003]

An array stands for one run with each of its values, in all combinations; write `hidden = [[64, 64]]` for one value
that is an array. Tables in an array hold keys that go together, and the array's own name then means nothing:

    size = [{ ranks = 2, total_steps = 80_000 }, { ranks = 4, total_steps = 160_000 }]

A key is one of `DEFAULTS`, one of `results.Procedure`, or else a keyword of `gala_mpi.train`. A task is one of
`tasks`, a group of them, or any Gymnasium id, which is then judged by its training episodes. A method is "gala-mpi",
"no-control", "controller" or one of `peers.PEERS`. Only gala-mpi's runs get the keywords in [common],
but peers get its `total_steps`. Without a label, a run is named by its method and the keys that its grid sets.

Runs come in the order of the file, and within a grid the first array changes slowest: put `seed` first, and a list
that is interrupted has whole seeds. SAC and the model-based learner skip tasks with discrete actions.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

from suite.peers import PEERS
from suite.results import OURS, UNTRAINED, Procedure, Run
from suite.tasks import DISCRETE, GROUPS, find_task

LISTS = Path(__file__).resolve().with_name("lists")
DEFAULTS: dict[str, Any] = {
    "task": "",
    "seed": 1,
    "ranks": 1,
    "exchange": "gossip",
    "budget_factor": 1.0,
    "method": OURS,
    "label": "",
    "environment": {},
}
# The runner sets these keywords of `gala_mpi.train` itself.
RESERVED = {"env", "env_command", "out", "resume", "verbose", "callbacks"}
PEER_SETTINGS = {"total_steps", "algorithm"}

Grid = Mapping[str, Any]


class _ListFile(msgspec.Struct, forbid_unknown_fields=True):
    grid: list[dict[str, Any]]
    common: dict[str, Any] = {}


def list_names() -> list[str]:
    """Return the names of the lists that come with the runner."""
    return sorted(path.stem for path in LISTS.glob("*.toml"))


def read_list(name: str) -> list[Run]:
    """Return the runs of a list, given by its name or path. They have no version yet. Raises ValueError."""
    path = LISTS / f"{name}.toml" if name in list_names() else Path(name)
    try:
        file = msgspec.convert(tomllib.loads(path.read_text("utf-8-sig")), _ListFile)
        return expand(file.grid, file.common)
    except OSError as error:
        raise ValueError(f"{name}: {error.strerror}; name a TOML file, or one of {', '.join(list_names())}") from None
    except (ValueError, msgspec.ValidationError) as error:
        raise ValueError(f"{path}: {error}") from None


def expand(grids: Sequence[Grid], common: Grid) -> list[Run]:
    """Return the runs of these grids, each once. Raises ValueError."""
    runs: dict[tuple[object, ...], Run] = {}
    for grid in grids:
        for values, own_keys in _combinations(grid, common):
            if values.get("algorithm") in ("sac", "model-based") and values.get("task") in DISCRETE:
                continue
            run = _make_run(values, own_keys)
            if runs.setdefault((run.column, run.task, run.seed), run) != run:
                raise ValueError(f"two different runs are both {run}; give each its own label")
    return list(runs.values())


def _combinations(grid: Grid, common: Grid) -> Iterator[tuple[dict[str, Any], list[str]]]:
    """Yield the values of each run, and those of their keys that come from the grid."""
    merged = {**grid, **{name: value for name, value in common.items() if name not in grid}}
    axes = {name: value if isinstance(value, list) else [{name: value}] for name, value in merged.items()}
    choices = [[one if isinstance(one, dict) else {name: one} for one in axis] for name, axis in axes.items()]
    for chosen in product(*choices):
        own = {name: value for part in chosen[: len(grid)] for name, value in part.items()}
        values = {name: value for part in chosen[len(grid) :] for name, value in part.items()} | own
        task = str(values.get("task", ""))
        for name in GROUPS.get(task, [task]):
            yield values | {"task": name}, list(own)


def _make_run(values: dict[str, Any], own_keys: list[str]) -> Run:
    fields = {name: values.get(name, default) for name, default in DEFAULTS.items()}
    procedure = {name: value for name, value in values.items() if name in Procedure.__struct_fields__}
    settings = {name: value for name, value in values.items() if name not in fields | procedure}
    method = fields["method"]
    if reserved := RESERVED & settings.keys():
        raise ValueError(f"the runner sets {min(reserved)} itself; name a task, and leave that out")
    if method == OURS:
        if fields["ranks"] == 1:
            fields["exchange"] = "gossip"
    elif method in UNTRAINED:
        fields |= {"ranks": 1, "exchange": "none", "seed": 0}
        settings = {name: value for name, value in settings.items() if name in own_keys}
    elif method in PEERS:
        fields |= {"ranks": 1, "exchange": "none"}
        if unused := (settings.keys() & own_keys) - PEER_SETTINGS:
            raise ValueError(f"{method} takes no {min(unused)}; give the peers a grid of their own")
        settings = {name: value for name, value in settings.items() if name in own_keys or name == "total_steps"}
    else:
        raise ValueError(f"there is no method {method!r}; choose from {', '.join([OURS, *UNTRAINED, *PEERS])}")
    if not fields["label"]:
        words = [] if method == OURS else [method]
        words += [f"{name}={values[name]}" for name in own_keys if name not in fields]
        fields["label"] = " ".join(words) or "default"
    try:
        run = msgspec.convert(fields | {"settings": settings, "procedure": procedure, "version": ""}, Run)
    except msgspec.ValidationError as error:
        raise ValueError(f"invalid value: {error}") from None
    _check(run)
    return run


def _check(run: Run) -> None:
    """Refuse now what would otherwise fail hours later."""
    task = find_task(run.task)
    for other in (run.procedure.trained_on, run.procedure.first.get("task")):
        find_task(other or run.task)
    steps = run.settings.get("total_steps", task.steps)
    if run.method not in UNTRAINED and (type(steps) is not int or steps < 1):
        raise ValueError(f"{run.task} needs a budget; set total_steps to a whole number above 0")
    if task.judge != "suite" and (run.procedure.points > 1 or run.procedure.goal is not None):
        raise ValueError(f"{run.task} has an evaluation of its own; leave out points and goal")
    if run.method in PEERS:
        is_possible = task.judge == PEERS[run.method].judge
    else:
        is_possible = run.method == OURS or task.judge in ("suite", "eval", "process")
    if not is_possible:
        raise ValueError(f"{run.method} cannot run on {run.task}; give it a grid with other tasks")
