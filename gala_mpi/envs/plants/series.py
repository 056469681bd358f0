"""A task's time series: values between the rows of a CSV file, and where in it an episode starts. Local."""

from __future__ import annotations

import bisect
import contextlib
import hashlib
from array import array
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from gala_mpi.envs.plants.csv_file import CsvFile
from gala_mpi.envs.plants.tables import Table, as_seconds, wrong

KEYS = ("file", "start", "evaluation_start", "interpolation", "decimal")
# Times this close, as a share of the file's span, are the same: 3 * 0.3 must not fall short of a row at 0.9.
ROUNDING = 1e-12


class Series:
    """The section [series] and its file. Call `load` before anything but `units`. Errors are ValueError."""

    def __init__(self, section: Table) -> None:
        self.path: Path = section.path("file", '"demand.csv"')
        self._section = section
        self._holds = section.choice("interpolation", ("linear", "hold")) == "hold"
        decimal = section.choice("decimal", (".", ","))
        with self._reading():
            self._file: CsvFile | None = CsvFile(self.path, decimal)
            self._times = self._file.times_s()
        self.units = self._file.units
        self._columns: dict[str, array[float]] = {}
        self._slack_s = ROUNDING * (self._times[-1] - self._times[0])

    def load(self, names: Collection[str]) -> None:
        """Keep these columns as numbers, and drop the file's text."""
        assert self._file is not None
        with self._reading():
            self._columns = {name: array("d", self._file.column(name)) for name in names}
        self._file = None

    def digest(self) -> str:
        """A hash of the numbers in use, which stays the same if the file is only saved in another way."""
        digest = hashlib.sha256(array("d", [self._holds, *self._times]))
        for name in sorted(self._columns):
            digest.update(self._columns[name])
        return digest.hexdigest()

    @property
    def end_s(self) -> float:
        """The time of the last row."""
        return self._times[-1]

    def starts(self, before_s: float, after_s: float, *, evaluation: bool) -> tuple[float, float]:
        """The range of an episode's start, if it needs values from so long before that until so long after it."""
        earliest = self._times[0] + before_s
        latest = self.end_s - after_s
        if latest + self._slack_s < earliest:
            raise ValueError(
                f"[series] {self.path.name} covers {self._times[-1] - self._times[0]:g} s, but an episode with its "
                f"warm-up and forecasts needs {before_s + after_s:g} s; add rows, or shorten duration. Times are "
                "seconds, unless the header says otherwise, as in time [h]"
            )
        key = "evaluation_start" if evaluation and "evaluation_start" in self._section else "start"
        label = self._section.label(key)
        given = self._section.values.get(key, earliest)
        if str(given).lower() == "random":
            return earliest, max(earliest, latest)
        bounds = given if isinstance(given, list) and len(given) == 2 else [given, given]
        low, high = (as_seconds(f'{label}, unless it is "random",', bound) for bound in bounds)
        if not earliest - self._slack_s <= low <= high <= latest + self._slack_s:
            raise wrong(label, given, f"within [{earliest:.15g}, {latest:.15g}] s, so that the episode fits the file")
        return low, high

    def reader(self, name: str) -> Callable[[float], float]:
        """A column as a function of the file's time. Of two rows with the same time, the second holds from then on."""
        times = self._times
        values = self._columns[name]
        slack_s = self._slack_s
        holds = self._holds

        def value_at(time_s: float) -> float:
            after = bisect.bisect_right(times, time_s + slack_s, 1)
            before = after - 1
            if holds or after == len(times) or time_s <= times[before]:
                return values[before]
            share = (time_s - times[before]) / (times[after] - times[before])
            return values[before] + share * (values[after] - values[before])

        return value_at

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError) as error:
            raise ValueError(f"[series] {self.path.name}: {getattr(error, 'strerror', None) or error}") from error
