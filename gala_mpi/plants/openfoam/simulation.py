"""One simulator of an OpenFOAM case: a copy of the case, and a solver's process for each episode. Local."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.workers.reaper import own_reaper
from gala_mpi.plants.openfoam.actuators import Boundary
from gala_mpi.plants.openfoam.case import Snapshot, time_step_s
from gala_mpi.plants.openfoam.case_copy import LATENESS, CaseCopy
from gala_mpi.plants.openfoam.columns import Sensors
from gala_mpi.plants.openfoam.controls import ARRIVAL, DEPARTURE, GATE_FIELD, Controls, time_name
from gala_mpi.plants.openfoam.disk import naming_full_disk, working_folder
from gala_mpi.plants.openfoam.entries import Entry
from gala_mpi.plants.openfoam.foam_file import Place
from gala_mpi.plants.openfoam.gate import Gate
from gala_mpi.plants.openfoam.programs import CONTROL_DICT, Programs
from gala_mpi.plants.openfoam.rotation import MRF_PROPERTIES
from gala_mpi.plants.openfoam.sensors import Sensor
from gala_mpi.plants.plant import Plant, PlantFailedError, Timing, Value


@dataclass(frozen=True)
class Start:
    """A snapshot from which episodes start, and what the actuators do to it."""

    snapshot: Snapshot
    boundaries: Sequence[Boundary]


@dataclass(frozen=True)
class Coupling:
    """All that a task says of a case.

    Attributes:
        command: Empty for the case's application.
        named_files: Those of `find_named_files`.
        defaults: The value of each actuator and entry unless it is set, whichever snapshot is drawn.
        gate_field: Any field that the solver has.
        settings: Entries that follow the user's in the controlDict, as if they were its own.
    """

    case: Path
    command: tuple[str, ...]
    starts: tuple[Start, ...]
    evaluation_starts: tuple[Start, ...]
    sensors: Mapping[str, Sensor]
    entries: Mapping[str, Entry]
    named_files: Mapping[Path, Path]
    defaults: Mapping[str, float]
    gate_field: str
    settings: str = ""


class FoamPlant(Plant):
    """Copies the case, and plays one period as a trial. Raises ValueError and OSError if that fails."""

    def __init__(
        self, coupling: Coupling, inputs: Sequence[str], outputs: Sequence[str], timing: Timing, instance: Instance
    ) -> None:
        self._coupling = coupling
        self._inputs = inputs
        self._outputs = outputs
        self._period_s = timing.period_s
        # The first period of an episode gives the first observation.
        self._uncontrolled_periods = 1 + timing.warm_up_periods
        self._periods = self._uncontrolled_periods + timing.periods
        self._starts = coupling.evaluation_starts if instance.evaluation else coupling.starts
        self._start = self._starts[0]
        self._is_evaluation = instance.evaluation
        self._generator: np.random.Generator | None = None
        self._turn = 0
        self._played = 0
        self._record: Path | None = None
        self._values: dict[str, float] = {}
        self._gate: Gate | None = None
        self._sensors: Sensors | None = None
        with contextlib.ExitStack() as cleanup:
            folder = cleanup.enter_context(working_folder(instance))
            self._copy = CaseCopy(coupling.case, folder / "case", coupling.named_files)
            cleanup.enter_context(own_reaper().removing(folder / "case"))
            self._copy.make()
            self._programs = Programs(self._copy.path, folder)
            cleanup.callback(self._programs.close)
            cleanup.callback(self._end_episode)
            self._controls = self._read_controls(timing)
            self._command = solver_command(coupling, self._controls.application)
            try:
                self._begin(self._start, {})
            except (PlantFailedError, RuntimeError) as error:
                raise ValueError(f"the case fails in its first period: {error}") from error
            self._end_episode()
            self._cleanup = cleanup.pop_all()

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Start the solver from one of the snapshots, and play a period with these inputs."""
        given = {name: float(value) for name, value in parameters.items()}
        given.update(zip(self._inputs, inputs, strict=True))
        writes_fields = self._record is not None and not self._record.exists()
        self._begin(self._choose_start(generator), given, writes_fields=writes_fields)

    def advance(self, inputs: Sequence[list[float]]) -> bool:
        """Ramp to the last row of `inputs` during one period."""
        assert self._gate, "an episode has begun"
        self._values.update(zip(self._inputs, inputs[-1], strict=True))
        with naming_full_disk(self._copy.path):
            self._write_tables(self._played + 1)
            self._gate.release()
            self._finish_period(self._gate)
        return False

    def read(self) -> list[float]:
        """The sensors at the period's end, or their means over it."""
        return [self._values[name] for name in self._outputs]

    def run_uncontrolled(self) -> Path:
        """Run an episode from the first snapshot without setting anything, and return the last time that it writes."""
        self._begin(self._starts[0], {}, writes_fields=True)
        while self._played < self._periods:
            self.advance([[]])
        return self._programs.latest_time()

    def record(self, folder: Path) -> None:
        """From now on the solver writes its fields, as often as the case's controlDict says."""
        self._record = folder

    def close(self) -> None:
        """End the solver, and remove the copy. The log stays."""
        self._cleanup.close()

    def _choose_start(self, generator: np.random.Generator) -> Start:
        """Draw a snapshot for training. An evaluation takes them in turn, from the one that its seed selects."""
        if not self._is_evaluation:
            return self._starts[generator.integers(len(self._starts))]
        if generator is self._generator:
            self._turn += 1
        else:
            seed_sequence = generator.bit_generator.seed_seq
            assert isinstance(seed_sequence, np.random.SeedSequence) and isinstance(seed_sequence.entropy, int)
            self._turn = seed_sequence.entropy
            self._generator = generator
        return self._starts[self._turn % len(self._starts)]

    def _read_controls(self, timing: Timing) -> Controls:
        self._copy.amend({CONTROL_DICT: self._coupling.settings}, {})
        entries = self._programs.read_controls()
        sensors = list(self._coupling.sensors.values())
        return Controls(entries, timing, sensors, self._coupling.gate_field, [one.snapshot for one in self._starts])

    def _begin(self, start: Start, given: Mapping[str, float], *, writes_fields: bool = False) -> None:
        self._end_episode()
        self._start = start
        self._played = 0
        self._values = {**self._coupling.defaults, **given}
        with naming_full_disk(self._copy.path):
            self._prepare_case(start, given, writes_fields=writes_fields)
            self._gate = Gate(self._pipe_of(ARRIVAL), self._pipe_of(DEPARTURE), self._programs.is_running)
            self._programs.start(self._command)
            self._finish_period(self._gate)

    def _pipe_of(self, function: str) -> Path:
        """Where a function object of the gate writes. v2412 names the folder by the start, v1912 by the first row."""
        start_s = self._start.snapshot.time_s
        folder = self._copy.results / function / time_name(start_s)
        folder.mkdir(parents=True)
        folder.with_name(time_name(start_s + self._period_s)).symlink_to(folder.name)
        return folder / GATE_FIELD

    def _prepare_case(self, start: Start, given: Mapping[str, float], *, writes_fields: bool) -> None:
        start_s = start.snapshot.time_s
        controls = self._controls.text(start_s, self._periods, writes_fields=writes_fields)
        additions = {CONTROL_DICT: self._coupling.settings + controls}
        if releases := "\n".join(_frame_releases(start.boundaries)):
            additions[Path(MRF_PROPERTIES)] = releases
        replacements: dict[Path, dict[Place, str]] = {}
        for name, entry in self._coupling.entries.items():
            if name in given:
                replacements.setdefault(entry.file, {})[entry.place] = entry.setting(given[name])
        self._copy.clear()
        is_new = not self._copy.restore(start.snapshot)
        if is_new:
            self._copy.add(start.snapshot, start.boundaries)
        self._copy.add_named_files()
        self._copy.amend(additions, replacements)
        self._copy.lay_tables(start.boundaries, start_s, self._period_s, self._periods)
        self._write_tables(0)
        self._write_tables(1)
        if is_new and "-parallel" in self._command:
            self._programs.decompose("-time", time_name(start_s))

    def _write_tables(self, index: int) -> None:
        for boundary in self._start.boundaries:
            self._copy.write_table(boundary, index, boundary.values(self._values))

    def _finish_period(self, gate: Gate) -> None:
        """Wait until the solver is held at the period's end, and read the sensors."""
        self._played += 1
        start_s = self._start.snapshot.time_s
        expected_s = start_s + self._played * self._period_s
        held_s = gate.wait()
        if held_s is None:
            raise self._failure()
        if abs(held_s - expected_s) >= LATENESS * self._period_s:
            raise RuntimeError(
                f"the solver paused at {held_s:.12g} s, and not at {expected_s:.12g} s; switch adjustTimeStep off, and "
                "make the period a multiple of deltaT"
            )
        if self._sensors is None:
            self._sensors = Sensors(self._copy.results, list(self._coupling.sensors.values()), start_s)
        self._values |= self._sensors.read()
        self._sensors.check_reached(expected_s - LATENESS * self._period_s)

    def _failure(self) -> Exception:
        """Why the solver has ended. If its time step has collapsed, it has written that time, with the step."""
        for folder in self._copy.written_times():
            if 0 < (step_s := time_step_s(folder)) < self._controls.shortest_step_s:
                return PlantFailedError(f"the solver's time step fell to {step_s:.2g} s")
        return self._programs.failure()

    def _end_episode(self) -> None:
        self._programs.stop()
        if self._gate:
            self._gate.close()
            if self._record and self._played > self._uncontrolled_periods:
                self._copy.save(self._record)
        self._gate = None
        self._sensors = None


def solver_command(coupling: Coupling, application: str) -> tuple[str, ...]:
    """Return the words that start the solver of a case with this `application`. Raises ValueError."""
    if not (coupling.command or application):
        raise ValueError('system/controlDict names no application; add command = "SOLVER" to [openfoam]')
    return coupling.command or (application,)


def _frame_releases(boundaries: Sequence[Boundary]) -> Iterator[str]:
    frames = {frame.name: frame for boundary in boundaries for frame in boundary.frames}
    for name, frame in frames.items():
        yield frame.releasing([one.patch for one in boundaries if any(other.name == name for other in one.frames)])
