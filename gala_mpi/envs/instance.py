"""The identity of a simulator: its index in the job, its seed and its working folder."""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
import tempfile
import uuid
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

from gala_mpi.settings.keywords import filled
from gala_mpi.user_code import within_user_code

FOLDER = "simulators"
DEFAULT_DISCOUNT = 0.99
TEMPORARY = re.compile("gala-mpi-[0-9a-f]{32}")


def temporary_root() -> Path:
    """Name a new root for folders that end with their simulators. `reaper.private_folder` makes and removes one."""
    return Path(tempfile.gettempdir(), f"gala-mpi-{uuid.uuid4().hex}")


def is_temporary(folder: Path) -> bool:
    """Tell whether an instance's folder lies in a `temporary_root`."""
    return bool(TEMPORARY.fullmatch(folder.parent.parent.name))


@dataclass(frozen=True)
class Instance:
    """Which simulator of the job an environment is.

    Attributes:
        index: Counts the simulators of all ranks from 0. Those for evaluation follow those for training.
        seed: Below 2**31, and fixed by the run's seed. Each simulator has its own, and a new one after a restart.
        evaluation: Whether it serves evaluation or export, and not training.
        restarts: How often this simulator has been rebuilt since the job began.
        root: The folder of the run, or a temporary one.
        trained_run: The run whose policy is evaluated, if `root` is not its folder. It is only read.
        discount: The discount of the learner that it serves, by which a task file prices a failure.
    """

    index: int = 0
    seed: int = 0
    evaluation: bool = False
    restarts: int = 0
    root: Path = Path()
    trained_run: Path | None = None
    discount: float = DEFAULT_DISCOUNT

    @property
    def folder(self) -> Path:
        """A working folder of its own, as an absolute path. It is made at first use, and kept over restarts."""
        path = folder_path(self)
        path.mkdir(parents=True, exist_ok=True)
        return path

    def fill(self, text: str) -> str:
        """Replace {index}, {seed} and {folder} in `text`. {index+5000} adds a number, and {{index}} stays {index}."""
        return filled(text, self)


def folder_path(instance: Instance) -> Path:
    """Return where an instance has its working folder, without making it."""
    return instance.root.absolute() / FOLDER / f"{'eval-' * instance.evaluation}{instance.index:05d}"


@dataclass(frozen=True)
class Site:
    """Where a rank's simulators stand in the job: index and seed of the first. Without `root` folders are temporary."""

    first: int = 0
    seed: int = 0
    root: Path | None = None
    evaluation: bool = False
    trained_run: Path | None = None
    discount: float = DEFAULT_DISCOUNT
    trial_limit_s: float = math.inf
    """After this time, a call in a plant's trial counts as hung if it takes far longer than any before."""

    def instance(self, number: int, restarts: int = 0) -> Instance:
        """Return the identity of the rank's simulator `number`, after it has been rebuilt `restarts` times."""
        seed = self.seed + number
        if restarts:
            # With its old seed it would run into the same failure.
            seed = int.from_bytes(hashlib.blake2b(f"{seed} {restarts}".encode(), digest_size=4).digest())
        return Instance(
            index=self.first + number,
            seed=seed % 2**31,
            evaluation=self.evaluation,
            restarts=restarts,
            root=self.root or Path(),
            trained_run=self.trained_run,
            discount=self.discount,
        )


@dataclass
class Making:
    """The simulator that is being made, and whether it has `asked` which one it is."""

    instance: Instance
    asked: bool = False


_current: ContextVar[Making] = ContextVar("making")


def current_instance() -> Instance:
    """Return the simulator that is being made. Call it in an environment's factory, constructor or wrapper.

    Outside gala-mpi, such as in a unit test of the environment, it is instance 0, with a folder below the current
    directory.

    Raises:
        RuntimeError: If it is called during the import of the environment, or in `reset` or `step`.
    """
    if (made := _current.get(None)) is None and within_user_code():
        raise RuntimeError("call current_instance() in the environment's constructor or factory, and keep the result")
    if made is None:
        return Instance()
    made.asked = True
    return made.instance


def instance_being_made() -> Instance:
    """Return the simulator that is being made, without noting that the environment has asked for it."""
    made = _current.get(None)
    return made.instance if made else Instance()


@contextlib.contextmanager
def making(instance: Instance) -> Iterator[Making]:
    """Let `current_instance` return `instance` within the block."""
    made = Making(instance)
    token = _current.set(made)
    try:
        yield made
    finally:
        _current.reset(token)
