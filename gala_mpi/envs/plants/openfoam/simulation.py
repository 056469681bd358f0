"""One simulator of an OpenFOAM case: a copy of the case, and a solver's process for each episode. Local."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.openfoam.actuators import Actuators
from gala_mpi.envs.plants.openfoam.case import Snapshot, time_step_s
from gala_mpi.envs.plants.openfoam.case_copy import LATENESS, CaseCopy
from gala_mpi.envs.plants.openfoam.columns import Sensors
from gala_mpi.envs.plants.openfoam.controls import ARRIVAL, DEPARTURE, GATE_FIELD, Controls, time_name
from gala_mpi.envs.plants.openfoam.entries import Entry
from gala_mpi.envs.plants.openfoam.foam_file import Reader
from gala_mpi.envs.plants.openfoam.gate import Gate
from gala_mpi.envs.plants.openfoam.programs import Programs
from gala_mpi.envs.plants.openfoam.sensors import Sensor
from gala_mpi.envs.plants.plant import Plant, PlantFailedError, Timing, Value

CONTROL_DICT = "system/controlDict"


@dataclass(frozen=True)
class Start:
    """A snapshot from which episodes start, and what the actuators do to it."""

    snapshot: Snapshot
    actuators: Actuators


@dataclass(frozen=True)
class Coupling:
    """All that a task says of a case. An empty `command` stands for the case's application."""

    case: Path
    command: tuple[str, ...]
    starts: tuple[Start, ...]
    evaluation_starts: tuple[Start, ...]
    sensors: Mapping[str, Sensor]
    entries: Mapping[str, Entry]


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
            self._copy = CaseCopy(coupling.case, instance.folder / "case")
            cleanup.callback(self._copy.remove)
            self._programs = Programs(self._copy.path, instance.folder)
            cleanup.callback(self._programs.close)
            cleanup.callback(self._end_episode)
            self._controls = self._read_controls(timing)
            self._command = coupling.command or (self._controls.application,)
            if not self._command[0]:
                raise ValueError('system/controlDict names no application; add command = "SOLVER" to [openfoam]')
            try:
                self._begin(self._start, {})
            except (PlantFailedError, RuntimeError) as error:
                raise ValueError(f"the case fails in its first period: {error}") from error
            self._end_episode()
            self._cleanup = cleanup.pop_all()

    def start(self, parameters: Mapping[str, Value], inputs: Sequence[float], generator: np.random.Generator) -> None:
        """Start the solver from one of the snapshots, and play a period with these inputs."""
        given = {name: float(value) for name, value in parameters.items()}
        self._begin(self._choose_start(generator), given | dict(zip(self._inputs, inputs, strict=True)))

    def advance(self, inputs: Sequence[list[float]]) -> bool:
        """Ramp to the last row of `inputs` during one period."""
        assert self._gate, "an episode has begun"
        self._values.update(zip(self._inputs, inputs[-1], strict=True))
        self._write_tables(self._played + 1)
        self._gate.release()
        self._finish_period(self._gate)
        return False

    def read(self) -> list[float]:
        """The probes at the period's end, and the columns' means over it."""
        return [self._values[name] for name in self._outputs]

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
        """Only OpenFOAM can expand all that a controlDict may include."""
        expanded = self._copy.path / "controlDict.expanded"
        self._programs.run(["foamDictionary", "-expand", CONTROL_DICT], expanded)
        entries = Reader(expanded.read_bytes(), self._coupling.case / CONTROL_DICT).entries()
        sensors = list(self._coupling.sensors.values())
        field = self._start.actuators.boundaries[0].field
        return Controls(entries, timing, sensors, field, time_step_s(self._start.snapshot.folder))

    def _begin(self, start: Start, given: Mapping[str, float]) -> None:
        self._end_episode()
        self._start = start
        self._played = 0
        self._values = {name: entry.variable.start for name, entry in self._coupling.entries.items()}
        # An action's start is that of the first snapshot, whichever is drawn.
        self._values |= {name: one.start for name, one in self._coupling.starts[0].actuators.variables.items()}
        self._values |= given
        self._prepare_case(start, given)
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

    def _prepare_case(self, start: Start, given: Mapping[str, float]) -> None:
        start_s = start.snapshot.time_s
        writes_fields = self._record is not None and not self._record.exists()
        additions = {CONTROL_DICT: [self._controls.text(start_s, self._periods, writes_fields=writes_fields)]}
        for name, entry in self._coupling.entries.items():
            if name in given:
                additions.setdefault(entry.file, []).insert(0, entry.setting(given[name]))
        self._copy.clear()
        self._copy.amend(additions)
        self._copy.lay_tables(start.actuators.boundaries, start_s, self._period_s, self._periods)
        self._write_tables(0)
        self._write_tables(1)
        if not self._copy.restore(start.snapshot):
            self._copy.add(start.snapshot, start.actuators)
            if "-parallel" in self._command:
                only_fields = ["-fields"] if any(self._copy.path.glob("processor*/")) else []
                self._programs.run(["decomposePar", "-time", time_name(start_s), *only_fields])

    def _write_tables(self, index: int) -> None:
        for boundary in self._start.actuators.boundaries:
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
