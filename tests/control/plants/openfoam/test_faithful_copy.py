"""Real solvers: an episode is the user's own case, however that is laid out, and `check` notices if it is not."""

import os
import shutil
import signal
import stat
import tempfile
from pathlib import Path

import numpy as np
import pytest
from cavity import PROBE, SLIDE, SPEED, TOP, Cavity, cavity_fixture  # noqa: F401
from conftest import wait_while_running
from foam_cases import both_builds, openfoam_fixture  # noqa: F401
from foam_episodes import contents, wait_until
from harness.launch import finish
from small_disks import small_disk_fixture  # noqa: F401

from gala_control.plants.plant_env import PlantEnv
from gala_mpi.base.errors import ConfigError
from gala_mpi.envs.instance import Instance

FIELD_LIBRARY = 'libs ("libfieldFunctionObjects.so");'
ROTOR = "rotor { cellZone fluid; nonRotatingPatches (lid); origin (0.5 0.5 0); axis (0 0 1); omega 1; }"
NU = 'entries.x = { file = "constant/transportProperties", entry = "%s" }'


def flow_through(patch):
    """A function object, and the sensor of the patch's name that reads it."""
    function = f"type surfaceFieldValue; {FIELD_LIBRARY} regionType patch; name {patch}; writeFields false;"
    return (
        f"functions {{ {patch} {{ {function} operation sum; fields (phi); }} }}",
        f'{patch} = {{ function = "{patch}", column = "sum(phi)" }}',
    )


def in_parallel(cavity):
    return f'command = "{cavity.openfoam.launcher} -n 2 pimpleFoam -parallel"'


def verify(task):
    return task.file.model.verify(task.file.timing, Instance(root=task.file.path.parent / "run"))


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_a_mesh_that_was_renumbered_into_an_earlier_time_is_used(cavity, one_mpi):
    cavity.solve("renumberMesh")
    task = cavity.task()
    np.testing.assert_allclose(cavity.trace(one_mpi)["u"], cavity.own_speeds(), atol=1e-8)
    assert cavity.case / "0.05/polyMesh/faces" in task.file.model.files()
    assert "U, p after" in verify(task)[0]


@pytest.mark.parametrize("ranks", [1, 2])
def test_snapshots_on_different_meshes_each_get_their_own(cavity, ranks):
    cavity.solve("renumberMesh")
    snapshots = [0, cavity.middle()]
    command = in_parallel(cavity) if ranks > 1 else ""
    alone = [cavity.observe(cavity.task(section=f"snapshots = {one}"))[0] for one in snapshots]
    task = cavity.task(section=f"{command}\nsnapshots = {snapshots}")
    with PlantEnv(task, Instance(evaluation=True, root=cavity.folder)) as env:
        in_turn = [env.reset(seed=1)[0], env.reset()[0], env.reset(seed=3)[0]]
    np.testing.assert_allclose(in_turn, [alone[1], alone[0], alone[1]], atol=1e-4)


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_a_wall_in_a_rotating_zone_keeps_turning_and_can_blow(cavity):
    function, sensor = flow_through("floor")
    cavity.add("system/controlDict", function)
    cavity.add("system/controlDict", "writeFormat binary;")
    cavity.add("constant/MRFProperties", ROTOR)
    cavity.solve()
    jets = 'jets = [{ type = "blowing", patch = "floor" }, { type = "blowing", patch = "left", factor = -1 }]'
    task = cavity.task(jets, f"{SPEED}\n{sensor}", top=TOP.replace('["u"]', '["u", "floor"]'))
    np.testing.assert_allclose(cavity.observe(task)[:, 0], cavity.own_speeds(), atol=1e-8)
    np.testing.assert_allclose(cavity.observe(task, 0.2)[:, 1], [0, -0.02, -0.02, -0.02], atol=2e-5)
    assert verify(task)


@pytest.mark.parametrize(
    ("rotor", "section", "message"),
    [
        (ROTOR.replace("omega 1", "omega table ((0 0) (1 1))"), "", "floor rotates with rotor .* constant"),
        (ROTOR, 'entries.x = { file = "constant/MRFProperties", entry = "rotor/omega" }', "floor would keep"),
    ],
)
def test_a_wall_whose_rotation_would_not_be_followed_is_refused(cavity, rotor, section, message):
    cavity.add("constant/MRFProperties", rotor)
    cavity.openfoam.run(cavity.case, "blockMesh")
    with pytest.raises(ConfigError, match=message):
        cavity.task(section=f"{section}\nsnapshots = 0")


@pytest.mark.slow
@both_builds
def test_a_decomposed_copy_with_collated_files_is_the_case(cavity):
    cavity.solve()
    cavity.add("system/controlDict", "OptimisationSwitches { fileHandler collated; }")
    task = cavity.task(section=f"{in_parallel(cavity)}\nsnapshots = [1, 0.5]")
    np.testing.assert_allclose(cavity.observe(task)[:, 0], cavity.own_speeds(), atol=1e-4)
    assert verify(task)


@pytest.mark.cases_not_in_ci(back=["other"])
@pytest.mark.parametrize("back", ["plate", "other"])
def test_a_thin_wall_blows_from_both_sides_or_is_refused(cavity, one_mpi, back):
    function, sensor = flow_through("right")
    cavity.add("system/controlDict", function)
    cavity.add("0/U", "boundaryField { right { type zeroGradient; } thin { type noSlip; } }")
    cavity.add("0/p", "boundaryField { right { type fixedValue; value uniform 0; } thin { type zeroGradient; } }")
    plate = "type searchableSurface; surface searchablePlate; origin (0.34 0.5 -1); span (0.32 0 2);"
    # For the type wall, v1912 corrupts its memory as it computes the wall distance of a patch with two sides.
    sides = f"master {{ name plate; type patch; }} slave {{ name {back}; type patch; }}"
    baffles = f"internalFacesOnly true; noFields true; baffles {{ thin {{ {plate} patches {{ {sides} }} }} }}"
    cavity.add("system/createBafflesDict", baffles)
    cavity.solve("createBaffles -overwrite")
    jets = ", ".join(f'{{ type = "blowing", patch = "{side}" }}' for side in {"plate", back})
    if back == "plate":
        with pytest.raises(ConfigError, match="plate is both sides of a wall without thickness"):
            cavity.task(f"jets = [{jets}]")
        assert verify(cavity.task(SLIDE.replace("floor", "plate")))
    else:
        cavity.task(f"jets = [{jets}]", sensor, top=TOP.replace('"u"', '"right"'))
        # Each side has two faces of 1/60 m2.
        np.testing.assert_allclose(cavity.trace(one_mpi, 0.3)["right"], [0, 0.02, 0.02, 0.02], atol=2e-5)


@pytest.mark.cases_not_in_ci(openfoam=["debian"])
@both_builds
def test_all_that_follows_from_an_entry_follows_its_new_value(cavity):
    cavity.solve()
    expected = cavity.observe(cavity.task(section=NU % "nu", top=f"{TOP}[parameters]\nx = 0.2"))[:, 0]
    assert abs(expected - cavity.own_speeds()).min() > 1e-3
    cavity.add("numbers", "Re 20; nu #eval{ 1 / $Re };")
    layouts = [
        ('#include "<case>/numbers"', "Re", 5),
        ("base { nu 0.05; } $base;", "base/nu", 0.2),
        ("base { a 0.05; } final { $base; } nu ${final/a};", "final/a", 0.2),
        ("a 0.05; b $a; nu $b;", "b", 0.2),
        ("nu [cm^2 s^-1] 500;", "nu", 2000),
    ]
    for text, entry, value in layouts:
        (cavity.case / "constant/transportProperties").unlink()
        cavity.add("constant/transportProperties", f"transportModel Newtonian; {text}")
        task = cavity.task(section=NU % entry, top=f"{TOP}[parameters]\nx = {value}")
        np.testing.assert_allclose(cavity.observe(task)[:, 0], expected, atol=1e-8, err_msg=text)
    assert task.variables["x"].unit == "cm2.s-1"


@pytest.mark.parametrize(
    ("name", "include"),
    [
        ("settings/fluid", "../settings/fluid"),
        ("../../common/fluid", "$FOAM_CASE/../../common/fluid"),
        ("0/include/fluid", "<case>/0/include/fluid"),
        ("large", "../large"),
    ],
)
def test_the_copy_has_the_files_that_the_case_names(openfoam, tmp_path, name, include):
    cavity = Cavity(openfoam, tmp_path / "project")
    cavity.add("constant/transportProperties", f'#includeIfPresent "{include}"')
    cavity.add(name, f'{"// padding" * 8000}\n#includeIfPresent "{Path(name).name}Values"')
    cavity.add(f"{name}Values", "nu 0.2;")
    cavity.solve()
    digests = cavity.task().digests
    np.testing.assert_allclose(cavity.observe(cavity.task())[:, 0], cavity.own_speeds(), atol=1e-8)
    assert verify(cavity.task())
    cavity.add(f"{name}Values", "nu 0.3;")
    assert cavity.task().digests != digests


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_a_probe_of_a_derived_field_is_never_stale(cavity):
    cavity.solve()
    original = (cavity.case / "system/controlDict").read_text()
    sensor = f'u = {{ field = "vorticity", at = [{PROBE.replace(" ", ", ")}], component = "z" }}'
    schedules = [
        "executeControl runTime; executeInterval 0.3;",
        "executeControl none;",
        "timeEnd 0.65;",
        "timeStart 9;",
        "executeInterval 6;",
        "",
    ]
    results = []
    for schedule in schedules:
        function = f"functions {{ curl {{ type vorticity; {FIELD_LIBRARY} writeControl writeTime; {schedule} }} }}"
        (cavity.case / "system/controlDict").write_text(original + function)
        task = cavity.task(sensors=sensor)
        results.append(cavity.observe(task, 1)[:, 0])
    assert np.diff(results[-1]).all()
    np.testing.assert_allclose(results, [results[-1]] * len(schedules), atol=1e-9)


@pytest.mark.cases_not_in_ci(openfoam=["debian"])
@both_builds
def test_a_function_that_acts_on_the_flow_keeps_its_schedule(cavity):
    limit = f"type limitFields; {FIELD_LIBRARY} fields (U); limit max; max 0.05;"
    cavity.add("system/controlDict", f"functions {{ late {{ {limit} timeStart 100; }} }}")
    # The probe of the case reads before this acts, and ours after it, so it acts in the middle of a period.
    cavity.add("system/controlDict", f"functions {{ once {{ {limit} timeStart 0.75; timeEnd 0.75; }} }}")
    double = f"type add; {FIELD_LIBRARY} fields (U U); result U; timeStart 100;"
    cavity.add("system/controlDict", f"functions {{ double {{ {double} }} }}")
    function, sensor = flow_through("floor")
    cavity.add("system/controlDict", function)
    cavity.solve()
    task = cavity.task(sensors=f"{SPEED}\n{sensor}")
    np.testing.assert_allclose(cavity.observe(task)[:, 0], cavity.own_speeds(), atol=1e-8)
    assert verify(task)


def with_own_function(cavity, schedule, sensors):
    """A task whose case has a function of a type that nobody knows, which OpenFOAM skips with a warning."""
    curl = f"curl {{ type vorticity; {FIELD_LIBRARY} timeStart 9; }}"
    size = f"size {{ type mag; {FIELD_LIBRARY} field heat; result size; }}"
    cavity.solve()
    cavity.add("system/controlDict", f"functions {{ mine {{ type myOwn; {schedule} }} {curl} {size} }}")
    return cavity.task(sensors=sensors)


@pytest.mark.parametrize(
    ("schedule", "sensor", "message"),
    [
        ("executeControl writeTime; writeControl none;", SPEED, "mine .* at write times"),
        ("executeInterval 3; writeControl writeTime;", SPEED, "mine .* at write times"),
        ("writeControl writeTime;", 'u = { function = "mine", column = 1 }', "mine .* keeps its schedule"),
        ("timeEnd 0.8;", SPEED.replace('"U"', '"heat"'), "stale: heat may come from the function mine"),
        ("executeControl runTime; executeInterval 1;", SPEED.replace('"U"', '"size"'), "stale: size may come"),
    ],
)
def test_an_unknown_function_is_refused_where_its_schedule_cannot_be_kept(cavity, schedule, sensor, message):
    task = with_own_function(cavity, schedule, sensor)
    with pytest.raises(ConfigError, match=message):
        cavity.observe(task)


def test_an_unknown_function_may_pause_if_no_sensor_can_depend_on_it(cavity):
    curl = SPEED.replace("u =", "curl =").replace('"U"', '"vorticity"')
    task = with_own_function(cavity, "timeEnd 0.8; writeControl writeTime;", f"{SPEED}\n{curl}")
    np.testing.assert_allclose(cavity.observe(task)[:, 0], cavity.own_speeds(), atol=1e-8)


def test_a_policy_observes_the_end_of_a_period_and_is_rewarded_for_its_mean(cavity, one_mpi):
    function, sensor = flow_through("floor")
    cavity.add("system/controlDict", function)
    cavity.solve()
    jets = (
        'jets = [{ type = "blowing", patch = "floor", factor = -10 }, { type = "blowing", patch = "lid", factor = 10 }]'
    )
    cavity.task(jets, sensor, top=TOP.replace('"u"', '"floor"'))
    trace = cavity.trace(one_mpi, 0.04)
    # The first action's ramp is halfway after the first of a period's two steps.
    np.testing.assert_allclose(trace["floor"], [0, 0.04, 0.04, 0.04], atol=1e-4)
    np.testing.assert_allclose(trace["reward"], [0.03, 0.04, 0.04, 0.04], atol=1e-4)


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_check_compares_the_copy_with_the_case_and_leaves_that_alone(cavity, one_mpi):
    cavity.add("system/controlDict", "adjustTimeStep yes; maxCo 0.2; writeFormat binary;")
    cavity.add("settings/fluid", "nu 0.06;")
    cavity.solve()
    cavity.task()
    assert "has the case's own U, p after" in cavity.command(one_mpi, "check", "--time-limit-s", "0.1")
    # Only OpenFOAM can tell this name, so the copy lacks the file.
    cavity.add("constant/transportProperties", 'folder settings; #includeIfPresent "<case>/$folder/fluid"')
    before = contents(cavity.case)
    assert "U differs by" in cavity.command(one_mpi, "check", "--time-limit-s", "0.1", code=2)
    assert contents(cavity.case) == before


@pytest.mark.cases_not_in_ci(openfoam=["conda-forge"])
@both_builds
def test_check_writes_into_none_of_the_users_folders(openfoam, one_mpi, tmp_path):
    cavity = Cavity(openfoam, tmp_path / "project")
    cavity.solve()
    results = cavity.folder / "results"
    results.mkdir()
    (results / "case.vtm.series").write_text("of the user's own run")
    library = 'libs ("libutilityFunctionObjects.so");'
    functions = [
        f'beside {{ type vtkWrite; {library} fields (U); directory "<case>/../results"; writeControl writeTime; }}',
        f'absolute {{ type vtkWrite; {library} fields (U); directory "{results}"; }}',
        f'shell {{ type systemCall; {library} executeCalls ("touch ../results/mark || true"); }}',
    ]
    cavity.add("system/controlDict", f"functions {{ {' '.join(functions)} }}")
    cavity.task()
    before = contents(cavity.folder)
    assert "has the case's own U, p after" in cavity.command(one_mpi, "check", "--time-limit-s", "0.1")
    assert contents(cavity.folder) == before


def test_the_replica_has_only_what_the_solver_can_need(openfoam, tmp_path):
    cavity = Cavity(openfoam, tmp_path / "project")
    cavity.solve()
    for name in ("runs/a/metrics", "backup/constant/fluid", "../results/flow", "../common/unused"):
        cavity.add(name, "")
    cavity.add("../common/fluid", "nu 0.06;")
    cavity.add("constant/transportProperties", 'shared "../common"; #includeIfPresent "<case>/$shared/fluid"')
    cavity.add("../common/of_case", "")
    cavity.add("system/notes", 'a "../common/of_$FOAM_CASENAME"; b "$time/U"; c "../results/$anything";')
    listing = tmp_path / "listing"
    (script := tmp_path / "solve").write_text(f'#!/bin/sh\nfind -L .. -type f > "{listing}"\nexec pimpleFoam\n')
    script.chmod(0o700)
    task = cavity.task(section=f'command = "{script}"')
    with pytest.raises(ValueError, match="U differs by"):
        task.file.model.verify(task.file.timing, Instance(root=tmp_path / "run"))
    # The replica is the last to run.
    files = [Path(line) for line in listing.read_text().splitlines()]
    assert {str(file) for file in files if file.parts[1] != "case"} == {"../common/fluid", "../common/of_case"}
    assert {file.parts[2] for file in files if len(file.parts) > 3} == {"constant", "system", "0.5"}


def test_a_copy_is_private_and_ends_with_a_rank_that_is_killed(cavity, one_mpi):
    cavity.solve()
    cavity.task(top=TOP.replace("0.4", "900"))
    (cavity.case / "system/fvSchemes").chmod(0o400)
    (cavity.case / "system/controlDict").chmod(0o640)
    program = "import os, gala_mpi.cli.main as cli; open('pid', 'w').write(str(os.getpid())); cli.main()"
    arguments = ["train", "--env", "task.toml", "--algorithm", "ppo", "--out", "run"]
    job = one_mpi.start(1, "-c", program, *arguments, cwd=cavity.folder, forked=True)
    copy = cavity.folder / "run/simulators/00000/case"
    wait_while_running(job, (copy / "postProcessing/own").exists, "an episode")
    modes = [stat.S_IMODE((copy / name).stat().st_mode) for name in (".", "system/controlDict", "system/fvSchemes")]
    os.kill(int((cavity.folder / "pid").read_text()), signal.SIGKILL)
    finish(job, 60)
    assert modes == [0o700, 0o640, 0o600]
    wait_until(lambda: not copy.exists(), "the copy is left behind")


def test_a_full_disk_is_named_and_the_next_simulator_works_elsewhere(cavity, small_disk, monkeypatch):
    cavity.solve()
    task = cavity.task(top=TOP.replace("0.4", "900"))
    (temporary := cavity.folder / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    with PlantEnv(task, Instance(root=small_disk)) as env:
        env.reset(seed=0)
        (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free))
        with pytest.raises(RuntimeError, match="whose disk is full"):
            for _ in range(9000):
                assert not env.step(np.zeros(1))[2]
    with PlantEnv(task, Instance(restarts=1, root=small_disk)) as env:
        assert env.reset(seed=0)[0] == pytest.approx(cavity.own_speeds()[:1])
        assert any(temporary.iterdir())
    assert not any(temporary.iterdir())
