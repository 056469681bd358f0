"""The programs that simulators start end with their worker, solver or rank, however they have detached themselves."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from solver_programs import assert_all_ended, built_probe, noted

from gala_mpi.base.user_code import SimulatorError
from gala_mpi.envs.instance import SimulatorPlacement
from gala_mpi.envs.layout import read_layout
from gala_mpi.envs.making import make_simulators
from gala_mpi.envs.workers import descendants
from gala_mpi.envs.workers.process_tree import ProcessTree, child_environment
from gala_mpi.settings import EnvironmentConfig, RunConfig, TrainConfig
from gala_mpi.train.running.episode_runners import ChildRunner

MPIRUN = Path(sys.executable).with_name("mpiexec.hydra")
SPAWNING = {"env": "spawning:Spawning", "env_kwargs": (f"mpirun={MPIRUN}",) if MPIRUN.exists() else ()}
RANK = """
import pathlib, subprocess, sys
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.envs.making import SimulatorPlacement, make_simulators
def own_program():
    return subprocess.Popen(["sleep", "600"], start_new_session=True, stdout=subprocess.DEVNULL).pid
earlier = own_program()
config = EnvironmentConfig(simulators=1, **{settings!r})
simulators = make_simulators(config, 1, site=SimulatorPlacement(root=pathlib.Path.cwd()))
simulators.reset(0)
print(earlier, own_program() if {with_callback} else earlier, flush=True)
sys.stdin.read()
simulators.close()
"""


@contextlib.contextmanager
def running_rank(root, settings, with_callback=False):
    """Yields a rank whose simulator is reset. Afterwards its simulator's programs are dead, and its own are not."""
    command = [sys.executable, "-c", RANK.format(settings=settings, with_callback=with_callback)]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=root, env=variables, start_new_session=True, **pipes) as rank:
        own = set(map(int, rank.stdout.readline().split()))
        below = descendants.descendants(rank.pid, own)
        yield rank
    try:
        assert_all_ended(root)
        wait_for(lambda: not descendants.running(below))
        assert own and all(map(descendants.start_time, own))
    finally:
        for pid in filter(descendants.start_time, own):
            os.kill(pid, signal.SIGKILL)


def wait_for(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)


def detaching_solver(once):
    script = "cd {folder}; setsid sleep 600 & echo $! > pids"
    return {"env_command": f"sh -c '{script}; exec {built_probe(once)}'"}


@pytest.mark.extended
@pytest.mark.parametrize("settings", [{}, {"workers": 1}, {"workers": 1, "max_env_restarts": 1}], ids=str)
def test_a_killed_rank_takes_its_simulators_programs_along(tmp_path, settings):
    with running_rank(tmp_path, SPAWNING | settings) as rank:
        # As a launcher does it.
        os.killpg(rank.pid, signal.SIGKILL)


def test_a_killed_rank_takes_along_what_has_left_its_solvers_group(tmp_path, once):
    with running_rank(tmp_path, detaching_solver(once)) as rank:
        rank.kill()
    assert len(noted(tmp_path, "pids")[0]) == 2


def test_a_closed_solver_takes_along_what_has_left_its_group(tmp_path, once):
    make_simulators(
        EnvironmentConfig(simulators=1, **detaching_solver(once)), 1, site=SimulatorPlacement(root=tmp_path)
    ).close()
    assert_all_ended(tmp_path)


def test_a_clean_exit_ends_what_close_has_left_but_no_program_of_a_callback(tmp_path):
    with running_rank(tmp_path, SPAWNING, with_callback=True):
        pass


def test_the_reaper_notes_a_program_that_has_dropped_its_variables():
    """A shell stands for the rank. The reaper's pipe ends after its first look, as it does at the rank's death."""
    with subprocess.Popen(["sh", "-c", "env -i setsid sleep 600 & echo $!; wait"], stdout=subprocess.PIPE) as rank:
        program = int(rank.stdout.readline())
        wait_for(lambda: descendants.read_proc(program, "comm") == b"sleep\n")
        words = [sys.executable, "-I", "-S", descendants.__file__, str(rank.pid), "an unused mark", "0"]
        subprocess.run(words, input=descendants.OPENED + b"\n", check=True, timeout=60)
        # A killed process ends when it next gets a core.
        wait_for(lambda: descendants.start_time(program) is None)


def test_the_reaper_of_a_killed_worker_is_left_to_remove_its_folder(tmp_path):
    program = """
import signal
from gala_mpi.envs.workers.reaper import private_folder
with private_folder() as folder:
    print(folder, flush=True)
    signal.pause()
"""
    variables = child_environment() | {"TMPDIR": str(tmp_path)}
    worker = ProcessTree([sys.executable, "-c", program], (), variables, subprocess.PIPE)
    with worker.process:
        try:
            folder = Path(worker.process.stdout.readline().decode().strip())
            assert list(tmp_path.iterdir()) == [folder]
            (reaper,) = descendants.descendants(worker.process.pid)
            # A process has no command line while the kernel still loads its program.
            wait_for(lambda: descendants.read_proc(reaper, "cmdline"))
        finally:
            worker.kill()
        # At once, since the worker's successor may use the same folder.
        assert not folder.exists()


@pytest.mark.extended
@pytest.mark.parametrize("kwargs", [SPAWNING["env_kwargs"], ("bare=True",)], ids=["marked", "bare"])
def test_a_killed_worker_takes_its_programs_along_without_restarts(tmp_path, kwargs):
    config = EnvironmentConfig(SPAWNING["env"], env_kwargs=kwargs, simulators=1, workers=1, max_env_restarts=0)
    with contextlib.closing(make_simulators(config, 1, site=SimulatorPlacement(root=tmp_path))) as simulators:
        simulators.reset(0)
        os.kill(noted(tmp_path, "host")[0][0], signal.SIGKILL)
        with pytest.raises(SimulatorError, match="ended by SIGKILL"):
            simulators.step(np.zeros((1, 1), np.float32))
    assert_all_ended(tmp_path)


@pytest.mark.extended
def test_a_killed_evaluation_process_takes_its_programs_along(tmp_path):
    environment = EnvironmentConfig(SPAWNING["env"], env_kwargs=("eager=True",), simulators=1, max_episode_steps=2)
    with contextlib.closing(make_simulators(EnvironmentConfig(SPAWNING["env"], simulators=1), 1)) as simulators:
        layout = read_layout(simulators, environment)
    config = TrainConfig(environment=environment, run=RunConfig(eval_episodes=1))
    with contextlib.closing(
        ChildRunner(config, SimulatorPlacement(root=tmp_path, evaluation=True), layout)
    ) as evaluator:
        assert noted(tmp_path, "host")
        evaluator._child.tree.process.kill()
        with pytest.raises(SimulatorError, match="evaluation: the worker has ended"):
            evaluator.result(lambda: False, wait=True)
    assert_all_ended(tmp_path)
