"""Gauges: what a rank's memory and its host's devices are at, and the energy that they take.

A thread of its own looks, since a driver may take long to answer, or never does. It sleeps but for a millisecond in
each interval, and lets go of the interpreter while it asks.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import psutil
import torch

from gala_mpi.files import first_line
from gala_mpi.runs.schema import text
from gala_mpi.train.records.journal import Journal

POWERCAP = Path("/sys/class/powercap")
# A driver that does not answer holds up the end of a run no longer.
LAST_LOOK_S = 2.0
log = logging.getLogger(__name__)


class GaugedDevice(Protocol):
    """A device whose use can be sampled. Its `energy_j` counts from an instant before the first sample."""

    name: str
    is_gpu: bool

    def look(self) -> dict[str, float]:
        """Return the columns of the table `devices`, except the name."""


class Processor:
    """A processor, or the memory beside it, whose energy Linux counts in a folder of its own (RAPL)."""

    is_gpu = False

    def __init__(self, folder: Path) -> None:
        self.name = f"{(folder / 'name').read_text().strip()} ({folder.name})"
        self._counter = folder / "energy_uj"
        self._range = int((folder / "max_energy_range_uj").read_text()) + 1
        self._last = int(self._counter.read_text())
        self._at_s = time.monotonic()
        self._energy_j = 0.0

    def look(self) -> dict[str, float]:
        """Sample the energy counter, which wraps around after some minutes at full load."""
        now = int(self._counter.read_text())
        now_s = time.monotonic()
        taken_j = (now - self._last) % self._range / 1e6
        passed_s = now_s - self._at_s
        self._last = now
        self._at_s = now_s
        self._energy_j = self._energy_j + taken_j
        power_w = taken_j / passed_s if passed_s > 0 else math.nan
        return {"utilisation": math.nan, "memory_bytes": math.nan, "power_w": power_w, "energy_j": self._energy_j}


def processors(powercap: Path = POWERCAP) -> Iterator[Processor]:
    """Find the processors whose energy this user may read. On most systems only root may."""
    for folder in sorted(powercap.glob("intel-rapl:*")):
        try:
            processor = Processor(folder)
        except (OSError, ValueError):
            continue
        # Other counters are of parts of a package, or of all the machine.
        if processor.name.startswith(("package", "dram")):
            yield processor


class Gpu:
    """An NVIDIA GPU, by its driver's library `nvml`."""

    is_gpu = True

    def __init__(self, nvml: Any, uuid: str) -> None:
        self._nvml = nvml
        self._handle = nvml.nvmlDeviceGetHandleByUUID(uuid)
        self.name = f"GPU {nvml.nvmlDeviceGetIndex(self._handle)} ({nvml.nvmlDeviceGetName(self._handle)})"
        self._begin_mj = self._ask(nvml.nvmlDeviceGetTotalEnergyConsumption)

    def _ask(self, question: Callable[[Any], float]) -> float:
        """Ask the driver, and return NaN if this GPU does not report that value."""
        try:
            return float(question(self._handle))
        except self._nvml.NVMLError:
            return math.nan

    def look(self) -> dict[str, float]:
        """Sample the GPU. Since Volta, the driver itself counts the energy."""
        nvml = self._nvml
        return {
            "utilisation": self._ask(lambda gpu: nvml.nvmlDeviceGetUtilizationRates(gpu).gpu / 100),
            "memory_bytes": self._ask(lambda gpu: nvml.nvmlDeviceGetMemoryInfo(gpu).used),
            "power_w": self._ask(nvml.nvmlDeviceGetPowerUsage) / 1e3,
            "energy_j": (self._ask(nvml.nvmlDeviceGetTotalEnergyConsumption) - self._begin_mj) / 1e3,
        }


def gpus(uuids: Collection[str]) -> list[Gpu]:
    """Open the GPUs with these UUIDs. There are none without the extra `gpu`, or if the driver lacks one of them."""
    try:
        import pynvml
    except ImportError:
        return []
    try:
        pynvml.nvmlInit()
        return [Gpu(pynvml, uuid) for uuid in uuids]
    except pynvml.NVMLError:
        return []


def gpu_uuid(device: torch.device) -> str | None:
    """Return the name by which the driver knows a GPU, or None for a processor."""
    return f"GPU-{torch.cuda.get_device_properties(device).uuid}" if device.type == "cuda" else None


def sample_memory() -> dict[str, int]:
    """Return the columns of the table `memory`."""
    own = psutil.Process().memory_info()
    return {
        "resident_bytes": own.rss,
        "shared_bytes": own.shared,
        "host_free_bytes": psutil.virtual_memory().available,
        "host_swap_bytes": psutil.swap_memory().used,
    }


class Gauges:
    """Samples a rank's memory and its node's devices, at the start, at intervals and at the end.

    A thread of its own does that, since a driver may take long to answer, or never does. It works for about a
    millisecond in each interval, and releases the GIL while it asks.

    Args:
        journal: Gets the rows.
        every_s: The seconds between two samples.
        devices: Finds the devices of this node, within the thread. It is None if another rank samples them.
    """

    def __init__(self, journal: Journal, every_s: float, devices: Callable[[], Sequence[GaugedDevice]] | None) -> None:
        self._journal = journal
        self._every_s = every_s
        self._find = devices
        self._energy_j = (math.nan, math.nan) if devices else (0.0, 0.0)
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gauges", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            devices = self._find() if self._find else []
            while not self._ending.wait(self._look(devices)):
                pass
            self._look(devices)
        except (OSError, ValueError, KeyError, psutil.Error) as error:
            log.warning("resource monitoring is disabled: %s", first_line(error))

    def _look(self, devices: Sequence[GaugedDevice]) -> float:
        """Add a row for the memory and for each device, and return the seconds until the next sample."""
        self._journal.add("memory", **sample_memory())
        of_gpus: list[float] = []
        of_processors: list[float] = []
        for device in devices:
            look = device.look()
            self._journal.add("devices", device=text(device.name), **look)
            (of_gpus if device.is_gpu else of_processors).append(look["energy_j"])
        if self._find:
            self._energy_j = sum(of_gpus) if of_gpus else math.nan, sum(of_processors) if of_processors else math.nan
        return self._every_s

    def close(self) -> tuple[float, float]:
        """Take a last sample, and return the joules that the node's GPUs and its processors have taken since the start.

        They are NaN if that is not known, and 0 if another rank samples these devices.
        """
        self._ending.set()
        self._thread.join(LAST_LOOK_S)
        return self._energy_j
