"""Reads and writes a fixed list of an FMU's variables, with one FMI call for each type. Local."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping, Sequence
from typing import Any

from gala_mpi.plants.fmu.archive import REAL_TYPES, Archive, Place

# The worst status of FMI after which a simulation continues.
WARNING = 1
DISCARD = 2


class _OfOneType:
    """The arguments of the calls for one type, which are made once. FMI transfers an array only as a whole."""

    def __init__(self, fmu: Any, version: int, places: Mapping[int, Place], count: int) -> None:
        from fmpy import fmi2, fmi3

        fmi_type = next(iter(places.values())).type
        self.offsets: dict[int, int] = {}
        starts: list[float] = []
        for place in places.values():
            if place.reference not in self.offsets:
                self.offsets[place.reference] = len(starts)
                starts += place.starts
        self.type = fmi_type
        self.convert = float if fmi_type in REAL_TYPES else round
        self.slots = [(position, self.offsets[place.reference] + place.index) for position, place in places.items()]
        self.takes_list = fmi_type in REAL_TYPES and len(places) == len(self.offsets) == len(starts) == count
        """Whether all `count` variables of the access are distinct real scalars of this type, as is usual."""
        element = getattr(fmi2 if version == 2 else fmi3, f"fmi{version}{fmi_type}")
        self.buffer = (element * len(starts))(*map(self.convert, starts))
        references = (ctypes.c_uint32 * len(self.offsets))(*self.offsets)
        self.arguments: tuple[Any, ...] = (references, ctypes.c_size_t(len(references)), self.buffer)
        if version == 3:
            self.arguments += (ctypes.c_size_t(len(starts)),)
        # FMPy's wrappers convert each argument again, which takes most of a call's time. These take only C types.
        self.get = fmu.dll[f"fmi{version}Get{fmi_type}"]
        self.set = fmu.dll[f"fmi{version}Set{fmi_type}"]


class Access:
    """The numbers of these `names` in FMPy's `fmu`. Calls raise FMPy's FMICallException.

    Writing an element of an array sets the others to their values in `others`, or else to their start values.
    """

    def __init__(
        self, fmu: Any, archive: Archive, names: Sequence[str], others: Mapping[str, float] | None = None
    ) -> None:
        self._fmu = fmu
        self._count = len(names)
        by_type: dict[str, dict[int, Place]] = {}
        for position, name in enumerate(names):
            place = archive.places[name]
            by_type.setdefault(place.type, {})[position] = place
        self._types = [_OfOneType(fmu, archive.version, places, len(names)) for places in by_type.values()]
        for name, value in (others or {}).items():
            place = archive.places[name]
            for one in self._types:
                if one.type == place.type and place.reference in one.offsets:
                    one.buffer[one.offsets[place.reference] + place.index] = one.convert(value)

    def read(self) -> list[float]:
        """The values, in the order of the names."""
        values = [0.0] * self._count
        for one in self._types:
            if (status := one.get(ctypes.c_void_p(self._fmu.component), *one.arguments)) > WARNING:
                raise call_failure(one.get, status)
            for position, slot in one.slots:
                values[position] = float(one.buffer[slot])
        return values

    def write(self, values: Sequence[float]) -> None:
        """Set the values, which are rounded for types of whole numbers."""
        for one in self._types:
            if one.takes_list:
                one.buffer[:] = values
            else:
                for position, slot in one.slots:
                    one.buffer[slot] = one.convert(values[position])
            if (status := one.set(ctypes.c_void_p(self._fmu.component), *one.arguments)) > WARNING:
                raise call_failure(one.set, status)


def call_failure(function: Any, status: int) -> Exception:
    """What FMPy raises if this `function` of an FMU's library returns a `status` above WARNING."""
    from fmpy.fmi1 import FMICallException

    failure: Exception = FMICallException(function=function.__name__, status=status)
    return failure
