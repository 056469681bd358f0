"""Real solvers: nothing stale reaches an episode, be it a snapshot, a table or a derived field."""

import numpy as np
import pytest
import test_openfoam
from foam_cases import append, both_builds, openfoam_fixture  # noqa: F401
from test_openfoam import FORCES, TOP, episode, observed

from gala_mpi.envs.instance import Instance
from gala_mpi.envs.plants.plant_env import PlantEnv

cylinder = test_openfoam.cylinder
LIBS = 'libs ("libfieldFunctionObjects.so");'


@pytest.mark.parametrize("writer", ["record", "function"])
def test_an_episode_that_writes_fields_leaves_later_snapshots_alone(cylinder, tmp_path, writer):
    if writer == "function":
        function = 'type writeObjects; libs ("libutilityFunctionObjects.so"); objects (U); writeControl timeStep;'
        append(tmp_path / "flow/system/controlDict", f"functions {{ fields {{ {function} }} }}")
    record = tmp_path / "kept" if writer == "record" else None
    with PlantEnv(cylinder(section="snapshots = [5, 4.95]"), Instance(root=tmp_path), record=record) as env:
        # Seed 0 draws the second snapshot, and seed 2 the first.
        observed(env, [[0.4]] * 2, seed=0)
        later = observed(env, [[0]], seed=2)
    np.testing.assert_array_equal(later, episode(cylinder(), [[0]]))


@both_builds
def test_a_field_that_the_case_derives_only_when_it_writes_is_up_to_date(cylinder, tmp_path):
    mean = "type surfaceFieldValue; regionType patch; name cylinder; operation areaAverage; writeFields false;"
    sensors = FORCES + 'shear = { function = "mean", column = 1, component = "x" }'
    results = []
    for control in ("timeStep", "writeTime"):
        stress = f"type wallShearStress; executeControl {control}; writeControl writeTime;"
        functions = f"stress {{ {LIBS} {stress} }} mean {{ {LIBS} {mean} fields (wallShearStress); }}"
        append(tmp_path / "flow/system/controlDict", f"functions {{ {functions} }}")
        results.append(episode(cylinder(sensors=sensors, top=TOP.replace("lift", "shear")), [[0.4]]))
    assert results[0].all()
    np.testing.assert_array_equal(*results)
