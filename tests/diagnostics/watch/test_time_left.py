"""What `gala-mpi watch` says of the time that a run still needs."""

import math

import pytest
from harness.simulated_run import SimulatedRun

from gala_mpi.diagnostics.watch.observer import Observer
from gala_mpi.diagnostics.watch.view import status_line


@pytest.mark.parametrize(("budget", "said"), [(800_000, "0:15:00 left"), (64, "finishing")])
def test_no_time_is_given_for_an_update_that_goes_past_the_budget(budget, said, tmp_path):
    run = SimulatedRun(tmp_path / "run", 1, total_steps=budget)
    run.write(0, 100)
    line = status_line(Observer(run.folder).look(math.inf))
    run.end()
    assert f"|  {said}  |" in line
