"""The recipe for a solver that is driven through files."""

import subprocess

import pytest
from conftest import ROOT

import gala_mpi

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "examples" / "file_driven")
    import driver


def test_simulators_side_by_side_keep_their_files_apart():
    def pump(observation):
        return [0.5 + 2.5 * (driver.SET_POINT_M - observation[0])]

    alone, together = (
        gala_mpi.evaluate(pump, driver.Tank, episodes=3, simulators=count, max_episode_steps=20) for count in (1, 3)
    )
    assert together.mean_return == pytest.approx(alone.mean_return)
    assert -1 < alone.mean_return < 0


def test_an_old_output_does_not_pass_for_a_new_one(monkeypatch, tmp_path):
    monkeypatch.setattr(gala_mpi, "current_instance", lambda: gala_mpi.Instance(root=tmp_path))
    tank = driver.Tank()
    (before,), _ = tank.reset(seed=1)
    (after,), *_ = tank.step([1.0])
    assert after == pytest.approx(before + 0.4 - 0.2 * before**0.5)
    monkeypatch.setattr(driver, "COMMAND", ["true"])
    with pytest.raises(FileNotFoundError):
        tank.step([1.0])


def test_a_program_that_fails_leaves_its_words_in_the_log(monkeypatch, tmp_path):
    monkeypatch.setattr(gala_mpi, "current_instance", lambda: gala_mpi.Instance(root=tmp_path))
    monkeypatch.setattr(driver, "COMMAND", ["sh", "-c", "echo diverged >&2; exit 3"])
    tank = driver.Tank()
    tank.reset(seed=1)
    with pytest.raises(subprocess.CalledProcessError):
        tank.step([1.0])
    assert (tank.folder / "solver.log").read_text() == "diverged\n"
