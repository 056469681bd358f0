"""The two ways in which an FMU advances in time: by itself in co-simulation, or by CVode in model exchange. Local."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from gala_mpi.plants.fmu.access import DISCARD, WARNING, Access, call_failure
from gala_mpi.plants.fmu.archive import Archive
from gala_mpi.plants.fmu.messages import IntegrationError

if TYPE_CHECKING:
    from gala_mpi.plants.fmu.cvode import Integrator

TERMINATED = 3
TOLERANCE = 1e-6
# Within one solver step. They bound the time that a chattering or stiff model can take.
MOST_EVENTS = 10_000
MOST_CVODE_STEPS = 100_000
# Times this close, relative to their size, are the same. CVode refuses to step less than a few roundings.
SAME_TIME = 1e-13
# The share of a solver step that each extra call takes.
EXTRA_CALL_SHARE = 1e-6


class CoSimulation:
    """Steps FMPy's `fmu` by its own integrator. All methods may raise FMICallException."""

    def __init__(self, fmu: Any, archive: Archive, step_s: float) -> None:
        self._fmu = fmu
        self._version = archive.version
        self._step_s = ctypes.c_double(step_s)
        # As in `Access`, the library's own function is faster than FMPy's wrapper.
        self._do_step: Any = fmu.dll["fmi2DoStep"] if archive.version == 2 else None

    def begin(self, time_s: float) -> None:
        """Prepare for steps, after the FMU's initialisation."""

    def set_inputs(self, access: Access, values: Sequence[float]) -> None:
        """Set the inputs."""
        access.write(values)

    def advance(self, time_s: float) -> bool:
        """Take one step from this time, and return whether the model has ended itself."""
        fmu = self._fmu
        if self._version == 3:
            return bool(fmu.doStep(time_s, self._step_s.value)[1])
        status = self._do_step(ctypes.c_void_p(fmu.component), ctypes.c_double(time_s), self._step_s, 1)
        if status <= WARNING:
            return False
        if status == DISCARD and fmu.getBooleanStatus(TERMINATED):
            return True
        raise call_failure(self._do_step, status)

    def close(self) -> None:
        """Free what the episode has needed."""


class SplitCoSimulation(CoSimulation):
    """Begins each step with `extra_calls` that take almost no time."""

    def __init__(self, fmu: Any, archive: Archive, step_s: float, extra_calls: int) -> None:
        super().__init__(fmu, archive, step_s)
        self._whole_s = step_s
        short_s = EXTRA_CALL_SHARE * step_s
        self._lengths_s = [*[short_s] * extra_calls, step_s - extra_calls * short_s]

    def advance(self, time_s: float) -> bool:
        """Take the parts of one step from this time, and return whether the model has ended itself."""
        end_s = time_s + self._whole_s
        for length_s in self._lengths_s:
            # Rounding must not take the last part beyond the stop time.
            self._step_s.value = min(length_s, math.nextafter(end_s, -math.inf) - time_s)
            if super().advance(time_s):
                return True
            time_s += length_s
        return False


class ModelExchange:
    """Integrates FMPy's `fmu` with the CVode that FMPy brings, and handles its events. It has the same methods.

    They may also raise IntegrationError.
    """

    def __init__(self, fmu: Any, archive: Archive, step_s: float, tolerance: float | None) -> None:
        self._fmu = fmu
        self._archive = archive
        self._step_s = step_s
        self._tolerance = tolerance or TOLERANCE
        self._update = fmu.newDiscreteStates if archive.version == 2 else fmu.updateDiscreteStates
        self._integrator: Integrator | None = None
        self._time_s = 0.0
        self._next_event_s = math.inf
        self._ended = False

    def begin(self, time_s: float) -> None:
        """Settle the events of the start."""
        self._time_s = time_s
        self._finish_event()

    def set_inputs(self, access: Access, values: Sequence[float]) -> None:
        """Set the inputs. A change is an event, across which the integrator must not extrapolate."""
        if not self._ended:
            self._fmu.enterEventMode()
            access.write(values)
            self._finish_event()

    def advance(self, time_s: float) -> bool:
        """Integrate over one step from this time, and return whether the model has ended itself."""
        end_s = time_s + self._step_s
        slack_s = SAME_TIME * max(abs(end_s), self._step_s)
        events = 0
        for _ in range(MOST_CVODE_STEPS):
            if self._ended or self._time_s >= end_s - slack_s:
                return self._ended
            until_s = self._next_event_s if self._next_event_s <= end_s + slack_s else end_s
            state_event = False
            if until_s > self._time_s + slack_s:
                assert self._integrator is not None
                state_event, self._time_s = self._integrator.take_step(until_s)
            else:
                self._time_s = max(until_s, self._time_s)
                self._fmu.setTime(self._time_s)
            # FMI asks for this after every step of the integrator. A model fills the buffers of its delays in it.
            step_event, self._ended = self._fmu.completedIntegratorStep()
            if not self._ended and (state_event or step_event or self._time_s >= self._next_event_s):
                events += 1
                if events > MOST_EVENTS:
                    raise IntegrationError(f"the model has more than {MOST_EVENTS:,} events in one solver step")
                self._fmu.enterEventMode()
                self._finish_event()
        raise IntegrationError(f"CVode needs more than {MOST_CVODE_STEPS:,} steps for one solver step")

    def close(self) -> None:
        """Free the integrator."""
        if self._integrator is not None:
            self._integrator.close()
            self._integrator = None

    def _finish_event(self) -> None:
        """Iterate until the discrete states are settled, and restart the integrator."""
        for _ in range(MOST_EVENTS):
            again, self._ended, _, _, has_next_event, next_event_s = self._update()
            if self._ended:
                return
            if not again:
                break
        else:
            raise IntegrationError("the model's events do not settle")
        self._next_event_s = next_event_s if has_next_event else math.inf
        self._fmu.enterContinuousTimeMode()
        if self._integrator is None:
            from gala_mpi.plants.fmu.cvode import Integrator

            self._integrator = Integrator(self._fmu, self._archive, self._time_s, self._step_s, self._tolerance)
        else:
            self._integrator.reset(self._time_s)
