"""The plants, with their budgets, evaluation episodes and simple controllers. A change voids their stored results."""

from __future__ import annotations

import runpy
import shutil
import subprocess
import tempfile
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
from harness.launch import ROOT
from suite.plants import Array
from suite.tasks import PROBES, Task

from gala_mpi.envs.instance import Instance
from gala_mpi.plants.plant_env import PlantEnv
from gala_mpi.plants.wiring import load_task
from real_plants import outside

Controller = Callable[[Array], Any]
EXAMPLES = ROOT / "examples"
BUILD_COMMANDS = {"cylinder": ["./Allrun"], "water_heater": ["omc", "build.mos"]}
BUILD_WITHIN_S = 900
# The peers play no trial of the solver step, so all learners get the one of the stored results.
ADDED_KEYS = {"water_heater": "solver_step = 1\n"}


@dataclass(frozen=True)
class Tutorial(Task):
    """A task `file` of the example `env`. Evaluation has snapshots or a demand that training never sees."""

    file: str = "task.toml"

    def folder(self, built: Path) -> Path:
        """Where its copy is built. An edited example gets a new one."""
        files = sorted(path for path in (EXAMPLES / self.env).rglob("*") if path.is_file())
        content = b"".join(path.read_bytes() for path in files if path.suffix != ".pyc")
        return built / f"{self.env}-{zlib.crc32(content):08x}"

    def build(self, built: Path) -> None:
        """Develop the flow or compile the FMU, unless that has been done. Raises ValueError."""
        folder = self.folder(built)
        if (folder / "built").exists():
            return
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(EXAMPLES / self.env, folder)
        task = folder / self.file
        task.write_text(ADDED_KEYS.get(self.env, "") + task.read_text())
        command = BUILD_COMMANDS[self.env]
        try:
            subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL, timeout=BUILD_WITHIN_S)
        except (OSError, subprocess.SubprocessError):
            remedy = "install what its tutorial needs, or leave it out of --plants"
            raise ValueError(f"{' '.join(command)} fails in {folder}; {remedy}") from None
        # omc exits with 0 even if it has built nothing.
        load_task(folder / "task.toml")
        (folder / "built").touch()

    def keywords(self, built: Path) -> dict[str, Any]:
        return {"env": str(self.folder(built) / self.file)}

    def make(self, built: Path, *, evaluation: bool = True) -> gymnasium.Env[Any, Any]:
        """One instance, which works in a new temporary folder."""
        instance = Instance(evaluation=evaluation, root=Path(tempfile.mkdtemp()))
        return PlantEnv(load_task(self.folder(built) / self.file), instance)


@dataclass(frozen=True)
class Plant:
    """A `task`, and what makes its simple controller for an episode. A run is evaluated at so many `points`."""

    title: str
    task: Task
    controller_name: str
    make_controller: Callable[[], Controller]
    package: str | None = None
    points: int = 4

    def make_for_training(self, built: Path) -> gymnasium.Env[Any, Any]:
        """An instance for a peer."""
        if isinstance(self.task, Tutorial):
            return self.task.make(built, evaluation=False)
        return self.task.make(built)


def _of_example(file: str, name: str) -> Any:
    return runpy.run_path(str(EXAMPLES / file))[name]


# The baseline of each task is the return of no control, and its reference that of the simple controller.
PLANTS = {
    "cylinder": Plant(
        "Cylinder",
        # These four seeds draw each of the four snapshots once.
        Tutorial("cylinder", 500, 4, -14.425, 10.611, first_seed=10_005),
        "P",
        lambda: _of_example("cylinder/controllers.py", "proportional"),
        points=3,
    ),
    "waterheater": Plant(
        "Water heater",
        Tutorial("water_heater", 2000, 20, -204.68, -6.3388),
        "PI",
        lambda: _of_example("water_heater/thermostat.py", "PI")(),
    ),
    "cstr": Plant(
        "Cstr",
        replace(PROBES["cstr"], steps=2000),
        "NMPC",
        partial(outside.Nmpc, "cstr"),
        "pcgym",
    ),
    "fourtank": Plant(
        "FourTank",
        Task("real_plants.outside:fourtank", 2000, 10, -19.735, -3.5535),
        "NMPC",
        partial(outside.Nmpc, "fourtank"),
        "pcgym",
    ),
    "cdr": Plant("Cdr", replace(PROBES["cdr"], steps=5000), "LQG", outside.Lqg, "controlgym"),
    "motor": Plant(
        "Motor",
        Task("real_plants.outside:motor", 10_000, 10, -96.218, -5.0199),
        "PI",
        outside.MotorPI,
        "gym_electric_motor",
    ),
}
