"""Limits and `fail_when` see each time step of the solver, through probes and through function objects."""

import re

import numpy as np
import pytest
from cavity import PROBE, SPEED, cavity_fixture  # noqa: F401
from foam_cases import both_builds, openfoam_fixture  # noqa: F401

from gala_control.plants.plant_env import PlantEnv
from gala_mpi.envs.instance import Instance
from gala_mpi.envs.steps import LARGEST_EXCESS, PERIODS_OUTSIDE

TOP = 'period = 0.2\nduration = 0.2\nobserve = ["u"]\nreward = "u"\n'
RARE = f'type probes; libs ("libsampling.so"); fields (U); probeLocations (({PROBE})); writeControl writeTime;'


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
@pytest.mark.parametrize(
    "sensor",
    [SPEED, *(f'u = {{ function = "{name}", column = 1, component = "x" }}' for name in ("own", "rare"))],
    ids=["probe", "column", "column that is seldom written"],
)
def test_a_sensor_is_checked_at_each_time_step(cavity, sensor):
    def step(lines):
        task = cavity.task(sensors=sensor, top=TOP + lines)
        with PlantEnv(task, Instance(root=cavity.folder / "run", evaluation=True)) as env:
            env.reset(seed=0)
            return env.step(np.zeros(1))[-1]

    cavity.add("system/controlDict", f"functions {{ rare {{ {RARE} }} }}")
    cavity.solve()
    rows = re.findall(r"(?m)^ *([\d.]+)\s+\((\S+)", next(cavity.case.glob("postProcessing/own/*/U")).read_text())
    # The controlled period has the four time steps after 0.7 s, in which the speed rises towards its steady value.
    speeds = [float(speed) for time, speed in rows if 0.71 < float(time) < 0.91]
    assert len(speeds) == 4 and speeds == sorted(speeds)
    low = (speeds[1] + speeds[2]) / 2
    info = step(f"[limits]\nu = [{low}, inf]\n")
    assert info[f"{PERIODS_OUTSIDE}0"] == pytest.approx(0.5)
    assert info[f"{LARGEST_EXCESS}0"] == pytest.approx(low - speeds[0], rel=1e-3)
    assert step(f'fail_when = "u < {(speeds[0] + speeds[1]) / 2}"\n')["failed"]
