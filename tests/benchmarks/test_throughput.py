"""Peers are timed by the lines that they print, leave no process behind, and are refused where they do not fit."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import pytest
from conftest import ROOT
from virtual_hosts import runs, wait_for

sys.path.insert(0, str(ROOT / "benchmarks" / "speed"))
import throughput

WITH_A_CHILD = """
import pathlib, subprocess, sys, time
pathlib.Path(sys.argv[1]).write_text(str(subprocess.Popen(["sleep", "1200"]).pid))
while True:
    print("a line of its own\\nSPS: 7")
    time.sleep(0.05)
"""


def test_a_peer_is_ended_with_its_processes_after_the_first_update_beyond_its_time(tmp_path: Path) -> None:
    times = throughput.updates_of([sys.executable, "-c", WITH_A_CHILD, str(tmp_path / "child")], 0.3)
    assert times[0] == 0 and times[-2] <= 0.3 < times[-1]
    wait_for(lambda: not runs(int((tmp_path / "child").read_text())))


@pytest.mark.parametrize("program", ["print('SPS'); 1 / 0", "import time; time.sleep(1200)"])
def test_a_peer_that_fails_or_hangs_gives_no_speed(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    hangs = "sleep" in program
    if hangs:
        monkeypatch.setattr(throughput, "START_S", 0)
    with pytest.raises(SystemExit, match="after 0 updates" if hangs else "(?s)ZeroDivisionError.*after 1 updates"):
        throughput.updates_of([sys.executable, "-c", program], 0.1)


def test_the_warm_up_does_not_count() -> None:
    assert throughput.speed([0, 4, 6, 7, 8], [0, 10, 20, 120, 220]) == 100
    with pytest.raises(SystemExit, match="--seconds"):
        throughput.speed([0, 4, 6], [0, 10, 20])


@pytest.mark.extended
def test_plain_torch_makes_updates() -> None:
    program = str(ROOT / "benchmarks" / "speed" / "peers" / "plain_a2c.py")
    options = ["--game=ALE/Pong-v5", "--simulators=1", "--rollout=2", "--network=auto"]
    assert len(throughput.updates_of([sys.executable, program, *options], 0)) == 2


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({}, None),
        ({"algorithm": "ppo"}, "--algorithm: ppo cannot be used with plain-torch; expected a2c"),
        ({"games": ["MinAtar/Breakout-v1"]}, "--games: MinAtar/Breakout-v1 cannot be used with plain-torch"),
        ({"games": ["MinAtar/Breakout-v1"], "network": "nature-cnn"}, "--network: nature-cnn cannot be used"),
    ],
)
def test_a_peer_is_compared_only_where_it_does_the_same_work(given: dict[str, object], said: str | None) -> None:
    usual = {"seconds": 40, "games": ["ALE/Pong-v5"], "network": "auto", "algorithm": "a2c", "peers": ["plain-torch"]}
    first = next(throughput.objections(argparse.Namespace(**usual | given)), None)
    assert first is None if said is None else first.startswith(said)
