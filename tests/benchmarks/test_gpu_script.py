"""benchmarks/speed/gpu.sh, whose steps a GPU is lent for: on a CPU they run too."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import ROOT, clean_environment


@pytest.mark.job
@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_its_steps_run_on_a_cpu_and_leave_their_results(tmp_path: Path) -> None:
    steps = {"tests", "agents", "exchange", "groups", "profile", "learning"}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["bash", str(ROOT / "benchmarks" / "speed" / "gpu.sh"), "--dry-run", "--minutes", "50"]
    done = subprocess.run(
        [*command, "--out", str(tmp_path)],
        env=clean_environment(PATH=path),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    found = {step: json.loads((tmp_path / f"{step}.json").read_text()) for step in steps}
    assert found["agents"]["settings"]["emulators_frames_per_s"] > 0
    assert [(run["agents"], run["simulators"]) for run in found["agents"]["results"]] == [(2, 16), (1, 32)]
    assert all(run["frames_per_s"] > 0 for run in found["agents"]["results"])
    exchange = found["exchange"]["results"]["1000"]["device to device"]
    assert exchange["ways"] == ["device"] and exchange["mixed_a_step"] > 0
    assert found["learning"]["agent_steps"] > 0


def test_what_is_no_step_is_refused() -> None:
    done = subprocess.run(
        ["bash", str(ROOT / "benchmarks" / "speed" / "gpu.sh"), "--only", "tests,all"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2 and "--only: all: expected some of tests,agents," in done.stderr
