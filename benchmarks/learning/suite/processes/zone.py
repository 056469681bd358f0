"""A building's zone: air, structure and radiators, with a heat pump that cannot run below 30 %."""

from pathlib import Path
from typing import ClassVar

import numpy as np

from suite.plants import Array
from suite.processes.kind import Process

PERIOD_H = 0.25
SUBSTEPS = 5
SUBSTEP_S = 180
LEAST_LOAD = 0.3
BAND = 20, 24


class Zone(Process):
    """Temperatures are in degC and powers in kW. It totals the `money` for energy and starts, and `hours outside`."""

    INPUTS: ClassVar = {"u": 0.0, "T_out": 3.0, "solar": 0.0, "gains": 0.0, "price": 0.0}
    PARAMETERS: ClassVar = {"T_start": 21.0, "q_load": 0.0}
    OUTPUTS = ("T_air", "T_water", "P_el", "running", "starts")
    STRESSES: ClassVar = {"draught": ("parameters.q_load=-1.5",)}

    @classmethod
    def write_series(cls, folder: Path) -> None:
        write_weather(folder / "weather.csv")

    def begin(self) -> None:
        self._structure = start = self.values["T_start"]
        self.values |= {"T_air": start, "T_water": start + 9, "P_el": 0.0, "running": 0.0, "starts": 0.0}
        self.totals = {"money": 0.0, "hours outside": 0.0}

    def simulate_period(self) -> None:
        values = self.values
        is_running = values["u"] >= LEAST_LOAD
        has_started = is_running and not values["running"]
        heat = 8 * values["u"] * is_running
        outside = values["T_out"]
        sun = 0.005 * values["solar"]
        power = 0.0
        for _ in range(SUBSTEPS):
            air = values["T_air"]
            water = values["T_water"]
            power += heat / min(6, 0.45 * (water + 278.15) / max(5, water + 10 - outside)) / SUBSTEPS
            emitted = 0.35 * (water - air)
            stored = 1.2 * (air - self._structure)
            free_heat = 0.4 * sun + values["gains"] + values["q_load"]
            values["T_water"] += SUBSTEP_S * (heat - emitted) / 1500
            values["T_air"] += SUBSTEP_S * (emitted - stored - 0.13 * (air - outside) + free_heat) / 2500
            self._structure += SUBSTEP_S * (stored - 0.07 * (self._structure - outside) + 0.6 * sun) / 35_000
        values |= {"P_el": power, "running": float(is_running), "starts": values["starts"] + has_started}
        self.totals["money"] += PERIOD_H * values["price"] * power + 0.05 * has_started
        self.totals["hours outside"] += PERIOD_H * (not BAND[0] <= values["T_air"] <= BAND[1])


class Controller:
    """A PI that preheats before dear hours, with hysteresis around the least load."""

    def __init__(self) -> None:
        self._integral = LEAST_LOAD

    def __call__(self, observation: Array) -> list[float]:
        air, _, running, _, _, price, *later_prices = observation[:8]
        error = 20.6 + min(max(4 * (max(later_prices) - price), -0.2), 1.5) - air
        load = self._integral + 0.5 * error
        if 0 < load < 1:
            self._integral += 0.02 * error
        return [min(max(load, 0.31), 1.0) if load > (0.08 if running else LEAST_LOAD) else 0.0]


def write_weather(path: Path) -> None:
    """Write 90 synthetic winter days, with prices of electricity."""
    generator = np.random.default_rng(0)
    time = np.arange(90 * 24)
    hour = time % 24

    def drift(memory: float, deviation: float) -> Array:
        values = np.zeros(len(time))
        for index in time[1:]:
            values[index] = memory * values[index - 1] + deviation * (1 - memory**2) ** 0.5 * generator.normal()
        return values

    def peak(middle: float, width: float) -> Array:
        return np.asarray(np.exp(-((hour - middle) ** 2) / width))

    outside = 2 + 3 * np.cos((hour - 15) * np.pi / 12) + drift(0.985, 3.5)
    daylight = np.sin((hour.clip(8, 16) - 8) * np.pi / 8)
    solar = daylight * generator.uniform(40, 420, 90).repeat(24)
    price = (0.2 + 0.14 * peak(8, 4) + 0.24 * peak(18, 5) - 0.07 * peak(3, 6) + drift(0.95, 0.03)).clip(0.03, 1)
    gains = 0.2 + 0.4 * ((hour >= 17) & (hour <= 22))
    table = np.column_stack([time, outside, solar, price, gains])
    np.savetxt(path, table, "%d,%.1f,%.0f,%.3f,%.1f", header="time [h],T_out,solar,price,gains", comments="")
