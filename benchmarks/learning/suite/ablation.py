"""An ablation: the runs that it needs, and its row in the manual's table."""

from __future__ import annotations

import math
import pkgutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib import import_module
from statistics import mean, median, variance
from typing import Any

from gala_mpi.runs.trend import student_quantile
from suite import ablations
from suite.results import Run

# Among a run's settings, this key holds the constants that it overrides.
CONSTANTS = "constants"
HEADER = "| Heuristic | Reason | Mean score with it and without | Gain (95 % interval) |\n| --- | --- | --- | --- |"
JOINT_HEADER = "| Variant | Score of each seed | Gain with all (95 % interval) |\n| --- | --- | --- |"
TITLES = {"ppo": "PPO", "sac": "SAC", "model-based": "Model-based"}
# The scores of each task's seeds, with a heuristic and without it.
Scores = dict[str, tuple[list[float], list[float]]]


@dataclass(frozen=True)
class Ablation:
    """A heuristic, and an experiment that compares the default with the same run without it."""

    name: str
    reason: str
    tasks: str = ""
    """The names of tuning tasks or probes that it can affect, separated by spaces. Empty: it has no experiment."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The keywords of `gala_mpi.train` that switch it off."""
    constants: Mapping[str, Any] = field(default_factory=dict)
    """Or the constants that do, by names such as "package.module:HEURISTICS.field" or "package.module:CONSTANT"."""
    given: Mapping[str, Any] = field(default_factory=dict)
    """Keywords for both sides, where the default would not trigger the heuristic."""
    ranks: int = 1
    budget_factor: float = 1.0
    seeds: int = 3
    timed: bool = False
    """Whether the heuristic is to save time, so that its row compares that too."""
    guard: bool = False
    """Whether its reason is a case that must not go wrong, so that it stays without a clear gain."""
    jointly: bool = False
    """Whether it stays without a clear gain of its own, because runs that lack several heuristics miss it."""

    def pairs(self, algorithm: str, version: str) -> Iterator[tuple[Run, Run]]:
        """Yield the runs with the heuristic and without it, for each seed and task."""
        common = dict(self.given) if algorithm == "ppo" else {"algorithm": algorithm, **self.given}
        ablated = common | dict(self.settings)
        if self.constants:
            ablated[CONSTANTS] = dict(self.constants)
        for seed in range(1, self.seeds + 1):
            for task in self.tasks.split():
                control = Run("default", self.ranks, "gossip", self.budget_factor, task, seed, common, version)
                yield control, replace(control, label=f"without {self.name}", settings=ablated)


def algorithms() -> list[str]:
    """Return the names of the algorithms that have ablations."""
    return sorted(module.name.replace("_", "-") for module in pkgutil.iter_modules(ablations.__path__))


def ablations_of(algorithm: str) -> list[Ablation]:
    """Return an algorithm's ablations, in the order of the table."""
    return list(import_module(f"{ablations.__name__}.{algorithm.replace('-', '_')}").ABLATIONS)


@contextmanager
def overridden(constants: Mapping[str, Any]) -> Iterator[None]:
    """Give constants other values within the block. Raises AttributeError for a name that does not exist.

    A frozen dataclass is changed in place, so that all modules that have imported it see the change.
    """
    originals = []
    try:
        for name, value in constants.items():
            module, _, path = name.partition(":")
            holder, _, attribute = path.rpartition(".")
            owner = pkgutil.resolve_name(f"{module}:{holder}")
            originals.append((owner, attribute, getattr(owner, attribute)))
            _assign(owner, attribute, value)
        yield
    finally:
        for owner, attribute, value in originals:
            _assign(owner, attribute, value)


def _assign(owner: object, attribute: str, value: object) -> None:
    if isinstance(owner, type):
        setattr(owner, attribute, value)
    else:
        object.__setattr__(owner, attribute, value)


def result_of(run: Run, results: Sequence[Run]) -> Run | None:
    """Return the result of a run under any label, if there is one."""
    alike = (result for result in results if (result.task, result.seed) == (run.task, run.seed))
    return next((result for result in alike if replace(result, label=run.label) == run), None)


def measured(ablation: Ablation, algorithm: str, results: Sequence[Run], quantity: str = "score") -> Scores:
    """Return a `quantity` of the runs under the latest version for which the experiment is complete, if any."""
    for version in dict.fromkeys(result.version for result in reversed(results)):
        scores: Scores = {task: ([], []) for task in ablation.tasks.split()}
        for control, ablated in ablation.pairs(algorithm, version):
            with_it = result_of(control, results)
            without = result_of(ablated, results)
            if with_it is None or without is None:
                break
            scores[control.task][0].append(getattr(with_it, quantity))
            scores[control.task][1].append(getattr(without, quantity))
        else:
            return scores
    return {}


def gain_of(scores: Scores) -> tuple[float, float]:
    """Return the mean gain over the tasks, and half the width of its 95 % interval over seeds, by Welch's method."""
    gain = mean(mean(with_it) - mean(without) for with_it, without in scores.values())
    sides = [side for both in scores.values() for side in both]
    variances = [variance(side) / len(side) for side in sides]
    if not any(variances):
        return gain, 0.0
    freedom = sum(variances) ** 2 / sum(one**2 / (len(side) - 1) for one, side in zip(variances, sides, strict=True))
    return gain, student_quantile(max(int(freedom), 1)) * math.sqrt(sum(variances)) / len(scores)


def time_share(seconds: Scores) -> float:
    """Return the median over all pairs of runs of the time with a heuristic over the time without it."""
    return median(one / other for both in seconds.values() for one, other in zip(*both, strict=True))


def row(ablation: Ablation, algorithm: str, results: Sequence[Run]) -> str:
    """Return an ablation's row of the table. A gain is bold if its interval lies above 0."""
    start = f"| {TITLES[algorithm]}: {ablation.name} | {ablation.reason} |"
    scores = measured(ablation, algorithm, results)
    if not scores:
        return f"{start} | {'a guard' if ablation.guard else 'not measured'} |"
    if all(with_it == without for with_it, without in scores.values()):
        return f"{start} never triggered on {', '.join(scores)} | not measured |"
    parts = [f"{task} {mean(with_it):z.2f}, {mean(without):z.2f}" for task, (with_it, without) in scores.items()]
    conditions = [f"{ablation.seeds} seeds"]
    if ablation.ranks > 1:
        conditions.append(f"{ablation.ranks} ranks")
    if ablation.budget_factor != 1:
        conditions.append(f"{ablation.budget_factor:g} x budget")
    gain, margin = gain_of(scores)
    effect = f"{_signed(gain, margin)} ± {margin:.2f}"
    if ablation.timed:
        effect += f", in {time_share(measured(ablation, algorithm, results, 'processor_s')):.2f} of the time"
    elif gain < -margin:
        effect += ", harmful"
    elif gain <= margin and ablation.jointly:
        effect += ", [needed jointly](#switched-off-together)"
    elif gain <= margin:
        effect += ", a guard" if ablation.guard else ", unproven"
    return f"{start} {'; '.join(parts)} ({', '.join(conditions)}) | {effect} |"


def joint_rows(algorithm: str, results: Sequence[Run]) -> Iterator[str]:
    """Yield a row for each label of runs that lack several heuristics, with the score of every seed.

    The gain of the runs "with all" is that on the tasks where both have several seeds.
    """
    scores: dict[str, dict[str, list[float]]] = {}
    for run in sorted(results, key=lambda run: (run.label, run.task, run.seed)):
        scores.setdefault(run.label, {}).setdefault(run.task, []).append(run.score)
    with_all = scores.get("with all", {})
    for label, tasks in scores.items():
        cells = [f"{task} {', '.join(f'{score:z.2f}' for score in seeds)}" for task, seeds in tasks.items()]
        pairs = {task: (with_all.get(task, []), seeds) for task, seeds in tasks.items()}
        pairs = {task: both for task, both in pairs.items() if min(map(len, both)) > 1}
        effect = ""
        if pairs and tasks is not with_all:
            gain, margin = gain_of(pairs)
            effect = f"{_signed(gain, margin)} ± {margin:.2f}"
        yield f"| {TITLES[algorithm]}: {label} | {'; '.join(cells)} | {effect} |"


def _signed(gain: float, margin: float) -> str:
    return f"**{gain:+z.2f}**" if gain > margin else f"{gain:+z.2f}"
