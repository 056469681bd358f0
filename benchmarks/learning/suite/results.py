"""The one format of results: a file with a line of JSON for each run."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from harness.launch import ROOT

from suite.tasks import find_task

RESULTS = ROOT / "benchmarks" / "results"
# The methods other than the peers.
OURS = "gala-mpi"
NO_CONTROL = "no-control"
CONTROLLER = "controller"
UNTRAINED = (NO_CONTROL, CONTROLLER)
# A run that has failed must not drop out of the mean.
FAILED_SCORE = -1.0

Count = Annotated[int, msgspec.Meta(ge=1)]


class Procedure(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """How a run is made and measured, beyond the keywords of `gala_mpi.train`."""

    points: Count = 1
    """The number of evaluations on the learning curve. Their steps double up to the budget."""
    level: float | None = None
    """For a game: the mean return to which steps and seconds are counted."""
    goal: float | None = None
    """The score at which training ends. The policy is then evaluated each time the steps have grown by a tenth."""
    first_evaluation: Count = 100
    """With a goal: the steps before the first evaluation."""
    most_s: float = 3600.0
    """With a goal: the time after which the run is given up."""
    step_s: float = 0.0
    """The mean time for which each step sleeps. A peer does not sleep, but its waits are added to its time."""
    straggler: float = 1.0
    """A factor on the last rank's `step_s`."""
    peer_simulators: Count = 1
    """The number of a peer's simulators. MBPO steps one, but waits as if its steps were divided among them."""
    peer_normalizes: bool = True
    """Whether a peer trains behind `VecNormalize`."""
    trained_on: str = ""
    """The task for training, if the run's own is only for the evaluation."""
    first: dict[str, Any] = {}
    """The training for --init-from: keywords of `gala_mpi.train`, and optionally its `task` and `budget_factor`."""
    preempt_steps: int = 0
    """If above 0, a signal stops the run each time that all ranks together have taken these steps, and it resumes."""
    controller: str = ""
    """For the method "controller": "module:name" in place of the task's own. The settings go to its class."""


@dataclass(frozen=True)
class Run:
    """One method on one task. It equals its own result, which has `mean_return` unless it diverged."""

    label: str
    ranks: Count
    exchange: Literal["gossip", "allreduce", "none"]
    budget_factor: Annotated[float, msgspec.Meta(gt=0, le=1e9)]
    task: str
    seed: Annotated[int, msgspec.Meta(ge=0)]
    settings: dict[str, Any]
    """Keywords of `gala_mpi.train`. `total_steps` replaces the task's budget, and `constants` is an ablation's."""
    version: str
    method: str = OURS
    procedure: Procedure = field(default_factory=Procedure)
    environment: dict[str, str] = field(default_factory=dict, compare=False)
    """Variables for the launcher."""
    mean_return: float | None = field(default=None, compare=False)
    steps: int = field(default=0, compare=False)
    curve: list[tuple[int, float | None]] = field(default_factory=list, compare=False)
    """Steps and mean returns, up to the end of the run."""
    measures: dict[str, Any] = field(default_factory=dict, compare=False)
    """What else the task or the procedure measures."""
    processor_s: float = field(default=0.0, compare=False)
    machine: str = field(default="", compare=False)
    commit: str = field(default="", compare=False)

    @property
    def key(self) -> str:
        """A hash that equal runs share. It names the run's lock and folder."""
        compared = [getattr(self, one.name) for one in dataclasses.fields(self) if one.compare]
        return hashlib.sha256(msgspec.json.encode(compared, order="sorted")).hexdigest()[:12]

    @property
    def budget(self) -> int:
        """The steps of all ranks together."""
        steps: int = self.settings.get("total_steps", find_task(self.task).steps)
        return max(round(self.budget_factor * steps), 1)

    @property
    def score(self) -> float:
        """The mean return on the task's scale."""
        return FAILED_SCORE if self.mean_return is None else find_task(self.task).score(self.mean_return)

    @property
    def column(self) -> str:
        """The label, with the size of the job and the budget unless they are the usual ones."""
        parts = [self.label]
        if self.ranks > 1:
            parts.append(f"{self.exchange} on {self.ranks}")
        if self.budget_factor != 1:
            parts.append(f"{self.budget_factor:g} x budget")
        return ", ".join(parts)

    def __str__(self) -> str:
        return f"{self.column}: {self.task}, seed {self.seed}"

    def get(self, name: str) -> Any:
        """Return the field, key of the procedure, setting or measure of this name, or None."""
        for holder in (self, self.procedure):
            if hasattr(holder, name):
                return getattr(holder, name)
        return (self.settings | self.measures).get(name)


def read(path: Path) -> list[Run]:
    """Read the runs in a file, if it exists. Raises ValueError."""
    runs = []
    for number, line in enumerate(path.read_text("utf-8").splitlines() if path.exists() else [], 1):
        try:
            runs.append(msgspec.json.decode(line, type=Run))
        except msgspec.DecodeError as error:
            remedy = "delete it, or give another --out"
            raise ValueError(f"line {number} of {path} is not a result ({error}); {remedy}") from None
    return runs


def append(path: Path, run: Run) -> None:
    """Add a run by a single write. Empty optional fields are left out, and a number that is not finite becomes null."""
    values = json.loads(msgspec.json.encode(run))
    optional = ("procedure", "environment", "curve", "measures", "commit")
    line = json.dumps({name: value for name, value in values.items() if value or name not in optional})
    with path.open("a", encoding="utf-8") as file:
        file.write(line + "\n")
