"""A solver that was built from a release's library, with protocol 1 or 2, trains and is evaluated."""

import subprocess

import pytest
from released_runs import FOURTH, THIRD, unpack
from solver_programs import beside, mpicc

from gala_analysis.runs import read_run

TRAIN = (
    "-m",
    "gala_mpi",
    "train",
    "--algorithm=ppo",
    "--simulators=1",
    "--rollout-steps=10",
    "--total-steps=20",
    "--out=run",
)
of_each_protocol = pytest.mark.parametrize("release", [THIRD, FOURTH])


def build(release, folder, compiler, *more):
    source = unpack(release, folder).with_name("source")
    command = [compiler, "-I.", *more, "gala_solver.c", source / "tests/solver/probe.c", "-o", folder / "probe"]
    subprocess.run(command, cwd=source / "gala_mpi/solver", check=True, timeout=300)
    return str(folder / "probe")


def check(done, folder):
    assert done.returncode == 0, done.stderr
    # The probe's reward is its action, and the action 2 ends its episode.
    episodes = read_run(folder / "run").table("episodes")
    assert 15 < episodes["length"].sum() <= 20 and episodes["length"].max() <= 5
    assert (episodes["episode_return"][episodes["length"] < 5] >= 2).all()


@of_each_protocol
def test_a_serial_solver(release, one_mpi, tmp_path):
    command = "--env-command", f"{build(release, tmp_path, 'cc')} discrete"
    check(one_mpi.run(1, *TRAIN, *command, cwd=tmp_path), tmp_path)
    done = one_mpi.run(1, "-m", "gala_mpi", "eval", "run", "--episodes", "2", *command, cwd=tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.extended
@of_each_protocol
def test_an_mpi_solver(release, mpi, tmp_path):
    probe = build(release, tmp_path, mpicc(mpi), "-DWITH_MPI", "gala_solver_mpi.c")
    check(mpi.run(1, *TRAIN, *beside(2, probe, "discrete"), cwd=tmp_path), tmp_path)


@pytest.mark.extended
def test_the_instances_of_two_learners_and_one_for_evaluation(one_mpi, tmp_path):
    solver = build(THIRD, tmp_path, mpicc(one_mpi), "-DWITH_MPI", "gala_solver_mpi.c"), "discrete"
    evaluated = "--eval-every=10", "--eval-episodes=1"
    done = one_mpi.run(2, *TRAIN, *evaluated, *beside(6, *solver), cwd=tmp_path)
    assert done.returncode == 2 and "--eval-every" in done.stderr and "rebuild" in done.stderr, done.stderr
    check(one_mpi.run(1, *TRAIN, *evaluated, *beside(2, *solver), cwd=tmp_path), tmp_path)
    assert len(read_run(tmp_path / "run").table("evaluations")["mean_return"]) == 2
    # The probe writes to its temporary folder after GALA_STOP.
    command = "-m", "gala_mpi", "eval", "run", "--episodes=9"
    done = one_mpi.run(2, *command, *beside(2, *solver), cwd=tmp_path, env={"TMPDIR": str(tmp_path)})
    assert done.returncode == 0 and not list(tmp_path.glob("gala-mpi-*/simulators")), done
