"""The two ways in which an FMU advances in time: by itself in co-simulation, or by CVode in model exchange. Local."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from typing import Any

from gala_mpi.envs.plants.fmu.access import WARNING, Access, call_failure
from gala_mpi.envs.plants.fmu.archive import Archive
from gala_mpi.envs.plants.fmu.messages import IntegrationError

DISCARD = 2
TERMINATED = 3
TOLERANCE = 1e-6
# Within one solver step. They bound the time that a chattering or stiff model can take.
MOST_EVENTS = 10_000
MOST_CVODE_STEPS = 100_000
# Times this close, relative to their size, are the same. CVode refuses to step less than a few roundings.
SAME_TIME = 1e-13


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


class ModelExchange:
    """Integrates FMPy's `fmu` with the CVode that FMPy brings, and handles its events. It has the same methods.

    They may also raise IntegrationError.
    """

    def __init__(self, fmu: Any, archive: Archive, step_s: float, tolerance: float | None) -> None:
        self._fmu = fmu
        self._description = archive.description
        self._step_s = step_s
        self._tolerance = tolerance or TOLERANCE
        self._update = fmu.newDiscreteStates if archive.version == 2 else fmu.updateDiscreteStates
        self._derivatives = fmu.getDerivatives if archive.version == 2 else fmu.getContinuousStateDerivatives
        self._solver: Any = None
        self._time_s = 0.0
        self._next_event_s = math.inf
        self._ended = False

    def begin(self, time_s: float) -> None:
        """Settle the events of the start."""
        self._time_s = time_s
        self._ended = False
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
        for _ in range(MOST_EVENTS):
            if self._ended or self._time_s >= end_s - slack_s:
                return self._ended
            until_s = self._next_event_s if self._next_event_s <= end_s + slack_s else end_s
            state_event = False
            if until_s > self._time_s + slack_s:
                state_event, until_s = self._solver.integrate(self._time_s, until_s)
            self._time_s = max(until_s, self._time_s)
            self._fmu.setTime(self._time_s)
            step_event, self._ended = self._fmu.completedIntegratorStep()
            if not self._ended and (state_event or step_event or self._time_s >= self._next_event_s):
                self._fmu.enterEventMode()
                self._finish_event()
        raise IntegrationError(f"the model has more than {MOST_EVENTS:,} events in one solver step")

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
        # FMPy does not free all of a solver, so one serves all episodes.
        self._solver = self._solver or self._new_solver()
        self._solver.reset(self._time_s)

    def _new_solver(self) -> Any:
        fmu = self._fmu
        return cvode_class()(
            nx=self._description.numberOfContinuousStates,
            nz=self._description.numberOfEventIndicators,
            get_x=fmu.getContinuousStates,
            set_x=fmu.setContinuousStates,
            get_dx=self._derivatives,
            get_z=fmu.getEventIndicators,
            get_nominals=fmu.getNominalsOfContinuousStates,
            set_time=fmu.setTime,
            input=_HeldInputs(),
            startTime=self._time_s,
            maxStep=self._step_s,
            relativeTolerance=self._tolerance,
            maxNumSteps=MOST_CVODE_STEPS,
        )


class _HeldInputs:
    """Stands in for FMPy's table of inputs."""

    def apply(self, time_s: float) -> None:
        """Inputs are constant within a step."""


def cvode_class() -> Any:
    """FMPy's solver, made to notice failed calls. Raises OSError where FMPy has no SUNDIALS for the machine."""
    from fmpy.fmi1 import FMICallException
    from fmpy.sundials import CVodeSolver
    from fmpy.sundials.libraries import sundials_cvode

    class CVode(CVodeSolver):  # type: ignore[misc]
        """ctypes drops an exception in a callback, and CVode would continue with stale derivatives."""

        failure: Exception | None = None

        def f(self, *arguments: Any) -> int:
            return self._guarded(super().f, arguments)

        def g(self, *arguments: Any) -> int:
            return self._guarded(super().g, arguments)

        def _guarded(self, callback: Callable[..., int], arguments: tuple[Any, ...]) -> int:
            try:
                return callback(*arguments)
            except FMICallException as error:
                # After a positive code CVode tries a shorter step, which is what FMI's discard asks for.
                if error.status == DISCARD:
                    return 1
                self.failure = error
                return -1

        def integrate(self, time_s: float, until_s: float) -> tuple[bool, float]:
            """Whether a state event has stopped the integration, and the time that it has reached."""
            self.failure = None
            # Beyond that time the inputs will differ, so the model must not be evaluated, or fail, there.
            sundials_cvode.CVodeSetStopTime(ctypes.c_void_p(self.cvode_mem), ctypes.c_double(until_s))
            try:
                _, roots, reached_s = self.step(time_s, until_s)
            except (RuntimeError, FMICallException) as error:
                raise self.failure or IntegrationError(str(error)) from None
            return bool(roots.any()), reached_s

    return CVode
