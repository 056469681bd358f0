"""What follows from the acceptance test's verdict on a task file with two conditions."""

import re
import shutil

import pytest
from commands import run_export
from conftest import ROOT
from tank_fmu import write_fmu, write_task
from warm import analyse

from gala_mpi.base.errors import ConfigError
from gala_mpi.diagnostics.status import read_status

FLOODED = """
[conditions.calm]
parameters.inflow = 2
[conditions.flood]
parameters = { inflow = 3, "tank.level_start" = 1000 }
"""
TRAIN_AND_RESUME = """
import gala_mpi
small = {"algorithm": "ppo", "simulators": 2, "workers": 0, "rollout_steps": 8, "hidden": (8,), "total_steps": 16}
assert gala_mpi.train("task.toml", out="run", acceptance_share=1, **small).verdict == "rejected"
gala_mpi.train("task.toml", resume="run", acceptance_share=0)
"""


@pytest.mark.extended
def test_a_rejection_in_the_second_condition_is_shown_and_bars_the_export_also_after_a_resume(one_mpi, tmp_path):
    write_fmu(tmp_path / "tank.fmu")
    write_task(tmp_path, FLOODED, actions="{ inflow = [1, 4] }")
    done = one_mpi.run(1, "-c", TRAIN_AND_RESUME, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"(?m)^  baseline (\S+) +mean", done.stdout) == ["2.0", "3.0"]
    run = tmp_path / "run"
    status = read_status(run)
    assert (status.state, status.verdict) == ("finished", "rejected")
    assert re.search("plant failed .* condition flood", status.verdict_reason)
    assert "It was rejected" in analyse("report", str(run)).stdout

    arguments = [str(run), "--out", str(tmp_path / "policy.c")]
    with pytest.raises(ConfigError, match=r"rejected.* flood.* --policy 0"):
        run_export(arguments)
    assert not (tmp_path / "policy.c").exists()
    (run / "verdict.json").write_text("{")
    with pytest.raises(ConfigError, match=r"verdict.json cannot be read.* --policy 0"):
        run_export(arguments)
    assert "rank 0" in run_export([*arguments, "--policy", "0"])


OWED = """
import errno, os
from unittest import mock
import pytest
import gala_mpi
from gala_mpi.base.errors import ConfigError
from gala_mpi.export import command
from gala_mpi.base.formats import JsonFile
from gala_mpi.runs.verdicts import Acceptance
from pathlib import Path
from test_last_evaluation import PLANT, SMALL

def hold(observation):
    return [0.5]

def export(**given):
    return command.export_run(command.ExportOptions(Path("run"), env=PLANT, out=Path("p.c"), **given))

def refused(phrase):
    with pytest.raises(ConfigError, match=f"{phrase}.* --policy 0"):
        export()
    assert "rank 0" in export(policy="0")

def full_disk(file, *arguments, write=JsonFile.write, **keywords):
    if file.name == "verdict.json":
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return write(file, *arguments, **keywords)

def resume(verdict):
    with mock.patch("gala_control.workflow.acceptance.judge", return_value=Acceptance(verdict, "it is so")):
        assert gala_mpi.train(PLANT, resume="run", baseline=[hold], acceptance_share=1).verdict == verdict

gala_mpi.train(PLANT, out="run", baseline=[hold], acceptance_share=0.01, **SMALL | {"simulators": 2})
refused("no verdict, as .* exceeds --acceptance-share .*; resume .* with more --total-steps")
with pytest.raises(ConfigError, match="pass the same callables .*--baseline"):
    gala_mpi.train(PLANT, resume="run")
resume("accepted")
assert "rank 0" in export()
with mock.patch.object(JsonFile, "write", full_disk):
    resume("rejected")
refused("stored no verdict")
os.remove("run/verdict.json")
refused("stored no verdict")
assert gala_mpi.train(PLANT, resume="run", baseline="0.25").verdict
"""


@pytest.mark.extended
def test_a_run_that_owes_a_verdict_is_exported_only_by_name_and_keeps_its_baselines(one_mpi, tmp_path):
    shutil.copy(ROOT / "tests" / "train" / "test_last_evaluation.py", tmp_path)
    done = one_mpi.run(1, "-c", OWED, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
