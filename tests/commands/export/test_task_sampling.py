"""The export of a run that has stored its task, but not its ramp, says that the plant ramped its actions."""

import re
import shutil

import pytest
from learned import learned_run

from gala_mpi.commands.export import command

pytestmark = pytest.mark.job
FOAM = """
observe = ["u", "2 * drag", "`a*/b`"]
reward = "lift"
[openfoam]
case = "gone"
[openfoam.sensors]
u = { field = "U", at = [0, 0, 0], component = "x" }
drag = { function = "forces", column = "Cd" }
lift = { function = "forces", column = "Cl" }
"a*/b" = { function = "forces", column = "Cm" }
"""
RAMPED = "ramped linearly from the last action"


@pytest.fixture
def export(once, tmp_path):
    """Exports a run that has stored this task. Gives the message, and the texts of any header and Fortran module."""
    run = shutil.copytree(learned_run(once), tmp_path / "run")
    config = run / "config.toml"
    config.write_text(re.sub('(?m)^env = ".*"', 'env = "task.toml"', config.read_text()))

    def exported(task, name="policy.c"):
        (run / "trained-task.toml").write_text(task)
        said = command.report([str(run), "--out", str(tmp_path / name), "--period-s", "2"])
        return [said, *(path.read_text() for path in (*tmp_path.glob("*.h"), *tmp_path.glob("*.f90")))]

    return exported


def test_ramped_actions_are_named(export):
    for text in export(FOAM):
        assert RAMPED in text and "Hold the action" not in text
    assert RAMPED in export(FOAM, "Controller.mo")[0]


def test_only_a_task_that_is_known_to_hold_its_actions_says_so(export):
    said, header, _ = export('fmu = "gone.fmu"\nobserve = ["level"]')
    assert "Hold the action in between." in header and "ramped" not in said + header
    said, header, _ = export("damaged")
    assert "Hold the action" not in header and "trained-task.toml cannot be read" in said
