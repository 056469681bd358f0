"""What several test modules share with test_stress.py."""

import pytest
from conftest import SUPPORT
from learned import Alone, Patient
from toy_plant import task_fixture  # noqa: F401

from gala_mpi.evaluation.eval import command

# Several simulators need no worker, which takes a second to start.
QUICK = ["--env", "Ramp-v0", "--import", "ramps", "--episodes", "2", "--baseline", "4"]


@pytest.fixture(name="evaluate")
def evaluate_fixture(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(command, "Watchdog", lambda name: Patient())
    monkeypatch.syspath_prepend(SUPPORT)
    monkeypatch.chdir(tmp_path)

    def evaluated(*args, comm=None):
        assert command.run(list(map(str, args)), comm or Alone()) == 0
        return capsys.readouterr()

    return evaluated
