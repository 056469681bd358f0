"""The queue of Atari runs goes on where it stopped, and gives the returns of whole runs."""

import json
import re

import h5py
import numpy as np
import pandas as pd
import pytest
from conftest import ROOT


@pytest.fixture
def atari(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "learning")
    import atari

    return atari


def test_a_table_has_every_seed_and_the_published_returns_of_its_budget(atari):
    runs = [("Qbert", 4_000_000, 2, 1500.4), ("Qbert", 4_000_000, 1, 99.5), ("Pong", 1_000_000, 1, None)]
    rows = [{"game": g, "ranks": 8, "total_steps": n, "seed": s, "returns": [0, last]} for g, n, s, last in runs]
    short, long = (table.splitlines()[2:] for table in atari.tables(rows))
    assert short == ["| Pong | no episode |"]
    assert long[:2] == ["| Breakout | not run | 18 | 166 |", "| Qbert | 99.5; 1,500 | 1,344 | 4,281 |"]


def test_the_page_has_the_tables_of_the_raw_file(atari):
    page = (ROOT / "docs" / "results" / "atari.md").read_text("utf-8")
    tables = list(atari.tables(atari.read_rows(ROOT / "benchmarks" / "results" / "atari.jsonl")))
    assert tables and all(f"\n\n{table}\n\n" in page for table in tables)


def test_the_queue_stops_with_a_run_and_repeats_no_finished_one(atari, monkeypatch, tmp_path):
    started, out = [], tmp_path / "atari.jsonl"
    # The launcher returns 0 even for the first start of seed 2, which is interrupted.
    monkeypatch.setattr(atari, "train", lambda _, folder: started.append(folder.name) or 0)
    monkeypatch.setattr(atari, "finished", lambda at, _: 0 if started.count(at.name) == int(at.name[-1]) else None)
    monkeypatch.setattr(atari, "outcome", lambda *_: {"returns": [1.0]})
    monkeypatch.setattr("sys.argv", ["atari.py", "--ranks", "2", "--games", "Pong", "--out", str(out)])
    assert [atari.main() for _ in range(3)] == [75, 0, 0]
    assert started == ["Pong-2-4000000-1", "Pong-2-4000000-2", "Pong-2-4000000-2"]
    assert [json.loads(line)["seed"] for line in out.read_text().splitlines()] == [1, 2]


@pytest.mark.extended
def test_a_return_is_the_mean_of_the_last_episodes_over_all_starts(atari, one_mpi, monkeypatch, tmp_path):
    run = tmp_path / "run"
    for place, steps in (("--out", 2000), ("--resume", 4000)):
        args = ("--preset", "cartpole", "--total-steps", str(steps), place, str(run))
        done = one_mpi.run(1, "-m", "gala_mpi", "train", *args)
        assert done.returncode == 0, done.stderr
    assert [atari.finished(*given) for given in ((run, 4000), (run, 8000), (tmp_path / "none", 1))] == [0, None, None]
    returns = []
    for path in (run / "rank-00000.h5", run / "segment-1" / "rank-00000.h5"):
        with h5py.File(path) as file:
            returns.append(file["episodes"]["episode_return"])
    last = len(returns[1]) + 3
    monkeypatch.setattr(atari, "EPISODES", last)
    found = atari.outcome(run, 4000)
    assert found["starts"] == 2 and len(returns[0]) > 3
    assert found["returns"][-1] == pytest.approx(np.concatenate(returns)[-last:].mean(), abs=0.051)
    assert found["returns"][atari.PARTS // 2 - 1] == pytest.approx(returns[0][-last:].mean(), abs=0.051)


@pytest.mark.parametrize(("title", "file"), [("0.3.0", "32"), ("0.4.0, stopped at 15", "32-to-15")])
def test_the_page_has_the_curve_of_the_default_job(title, file):
    page = (ROOT / "docs" / "results" / "atari.md").read_text("utf-8")
    header, row = (re.search(rf"\| {name} \|(.*)\|", page)[1].split("|") for name in ("Million steps", title))
    curve = pd.read_csv(ROOT / "benchmarks" / "results" / f"pong-atari-{file}.csv")
    millions = curve["agent_steps"] / 1e6
    for steps, value in zip(map(float, header[:-1]), row[:-1], strict=True):
        expected = f"{curve['mean_return'][millions <= steps].iat[-1]:.1f}" if steps < millions.max() + 0.01 else ""
        assert value.strip() == expected
    assert row[-1].strip() == f"{millions[curve['mean_return'] >= 15].iat[0]:.2f} M"
