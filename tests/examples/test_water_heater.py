"""The tutorial on a Modelica plant: its commands as they stand on the page, at a small budget."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib

import fmpy
import pytest
from conftest import PATIENCE, ROOT
from fmpy.validation import validate_fmu

PAGE = (ROOT / "docs" / "water-heater.md").read_text("utf-8")
SMALL = {"train": ["--total-steps", "600"]}


def test_the_page_shows_the_examples_task_file():
    (shown,) = re.findall(r"^```toml\n(.*?)^```$", PAGE, flags=re.M | re.S)
    assert tomllib.loads(shown) == tomllib.loads((ROOT / "examples/water_heater/task.toml").read_text())


@pytest.mark.slow
@pytest.mark.extended
def test_the_page_leads_from_a_modelica_model_to_a_controller(one_mpi, tmp_path):
    if not shutil.which("omc"):
        (pytest.fail if os.environ.get("GALA_MPI_REQUIRE_MODELICA") else pytest.skip)("OpenModelica is not installed")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    # Without an index of libraries, omc tries to download one.
    (tmp_path / ".openmodelica/libraries").mkdir(parents=True)
    (tmp_path / ".openmodelica/libraries/index.json").write_text('{"libs":{},"mirrors":[]}')
    folder = tmp_path
    said = {}
    for line in "".join(re.findall(r"^```sh\n(.*?)^```$", PAGE, flags=re.M | re.S)).replace("\\\n", "").splitlines():
        words = shlex.split(line)
        if words[0] == "cd":
            folder /= words[1]
        elif found := re.match(r"(?:mpirun -n (\d+) )?gala-mpi (\w+)", line):
            arguments = [*words[words.index(found[2]) :], *SMALL.get(found[2], [])]
            done = one_mpi.run(int(found[1] or 1), "-m", "gala_mpi", *arguments, cwd=folder, timeout_s=300)
            assert done.returncode == 0, (line, done.stderr)
            said[found[2]] = done.stdout
        else:
            subprocess.run(
                words, cwd=folder, env=os.environ | {"HOME": str(tmp_path)}, timeout=300 * PATIENCE, check=True
            )

    assert "power = [0, 30]  # [kW]" in said["inspect"]
    assert "solver step: 0.15625 s" in said["train"]
    assert "T_tap [degC]" in said["check"] and "warning:" not in said["check"]
    (baseline,) = re.findall(r"^baseline thermostat:PI +(\S+) \(", said["eval"], flags=re.M)
    assert f"| {baseline} " in PAGE
    assert (folder / "heater.png").read_bytes().startswith(b"\x89PNG")
    assert validate_fmu(str(folder / "controller.fmu")) == []
    variables = fmpy.read_model_description(folder / "controller.fmu").modelVariables
    assert ("T_tap", "degC", "input") in [(one.name, one.unit, one.causality) for one in variables]
    assert [one.unit for one in variables if one.causality == "output"] == ["kW"]

    # The benchmark compares the task's temperatures with those of a loop that calls FMPy by hand.
    benchmark = [sys.executable, ROOT / "benchmarks/speed/fmu_step.py", folder, "--episodes=3", "--limit=inf"]
    subprocess.run(benchmark, timeout=120 * PATIENCE, check=True)
