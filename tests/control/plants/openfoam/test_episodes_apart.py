"""Real solvers: nothing stale reaches an episode, be it a snapshot, a table or a derived field."""

import shutil
import time

import numpy as np
import pytest
from foam_cases import append, both_builds, openfoam_fixture  # noqa: F401
from foam_episodes import (
    FORCES,
    TOP,
    cylinder_fixture,  # noqa: F401
    episode,
    observed,
)

from gala_control.plants.plant_env import PlantEnv
from gala_mpi.base.errors import ConfigError
from gala_mpi.envs.instance import Instance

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


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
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


def test_a_function_whose_rows_lag_behind_the_period_is_refused(cylinder, tmp_path):
    append(tmp_path / "flow/system/controlDict", "functions { coefficients { timeEnd 5.04; } }")
    with pytest.raises(ValueError, match="coefficients has written no row at the end of a period"):
        episode(cylinder(), [[0]])


def test_an_entry_that_the_coupling_replaces_is_refused(cylinder):
    with pytest.raises(ConfigError, match="deltaT would have no effect"):
        cylinder(section='entries.step = { file = "system/controlDict", entry = "deltaT" }')


@both_builds
def test_no_rank_of_a_solver_runs_ahead_to_a_table_that_is_not_written_yet(openfoam, cylinder, tmp_path):
    """Unlike the solvers for flows, laplacianFoam begins a time step without any exchange between its ranks."""
    case = tmp_path / "flow"
    shutil.rmtree(case / "5")
    conditions = '".*" { type zeroGradient; } walls { type fixedValue; value uniform 0; } empty { type empty; }'
    field = f"dimensions [0 0 0 1 0 0 0]; internalField uniform 0; boundaryField {{ {conditions} }}"
    (case / "5").mkdir()
    (case / "5/T").write_text(f"FoamFile {{ version 2.0; format ascii; class volScalarField; object T; }} {field}")
    append(case / "constant/transportProperties", "DT 1;")
    append(case / "system/fvSolution", "solvers { T { solver PCG; preconditioner DIC; tolerance 1e-9; } } SIMPLE {}")
    append(case / "system/controlDict", "deltaT 0.025; functions { coefficients { enabled false; } }")
    heater = 'heater = { type = "value", patch = "walls", field = "T" }'
    sensors = 'drag = { field = "T", at = [0.1, 0.02, 0.005] }\nlift = { field = "T", at = [2, 0.39, 0.005] }'
    results = []
    for command in ("laplacianFoam", f"{openfoam.launcher} -n 2 laplacianFoam -parallel"):
        with PlantEnv(cylinder(heater, sensors, f'command = "{command}"'), Instance(root=tmp_path)) as env:
            results.append(observed(env, slowly([[100], [200]])))
    np.testing.assert_allclose(*results, atol=0.01)


def slowly(actions):
    """The pause gives a rank that is not held the time to run ahead."""
    for action in actions:
        time.sleep(0.1)
        yield action
