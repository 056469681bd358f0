"""The fixture `evaluate`, which runs `gala-mpi eval` in the test's process and folder, and returns what it prints."""

import pytest
from commands import run_eval
from conftest import SUPPORT
from toy_plant import task_fixture  # noqa: F401

# Several simulators need no worker, which takes a second to start.
QUICK = ["--env", "Ramp-v0", "--import", "ramps", "--episodes", "2", "--baseline", "4"]


@pytest.fixture(name="evaluate")
def evaluate_fixture(tmp_path, capsys, monkeypatch):
    monkeypatch.syspath_prepend(SUPPORT)
    monkeypatch.chdir(tmp_path)

    def evaluated(*args, comm=None):
        assert run_eval(args, comm) == 0
        return capsys.readouterr()

    return evaluated
