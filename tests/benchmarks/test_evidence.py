"""Experiments: each run of a question is made once, also if it is interrupted, and the analysis reads the table."""

from __future__ import annotations

import csv
import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from conftest import ROOT
from filelock import FileLock
from warm import analyse

from gala_analysis import evidence

sys.path.insert(0, str(ROOT / "benchmarks" / "learning" / "evidence"))
import gather
import grids
import measures
import pages
import peer
import zoo
from grids import Cell

pytestmark = pytest.mark.extended

CARTPOLE = {"preset": "cartpole", "seed": 1, "ranks": 2, "total_steps": 6000, "activation": "relu"}


def test_a_grid_is_all_combinations_and_each_run_has_a_name_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grids, "HERE", tmp_path)
    text = "[common]\nenv = 'A'\n[[grid]]\nseed = [1, 2]\nranks = [1, 4]\n[[grid]]\nranks = 4\nseed = 2\n"
    text += "[[quick]]\nranks = 1\n"
    (tmp_path / "why.toml").write_text(text)
    assert grids.questions() == ["why"]
    found = grids.cells("why", quick=False)
    # What two grids share is one run.
    assert [(cell.settings["seed"], cell.settings["ranks"]) for cell in found] == [(1, 1), (1, 4), (2, 1), (2, 4)]
    assert len({cell.name for cell in found}) == 4
    assert found[0].options == ["--env", "A", "--seed", "1", "--preset", "gala-atari"]
    assert len(grids.cells("why", quick=True)) == 1


def test_settings_that_go_together_are_not_combined_with_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grids, "HERE", tmp_path)
    text = "[common]\ntopology = 'ring'\n[[grid]]\nseed = [1, 2]\n"
    (tmp_path / "why.toml").write_text(f"{text}size = [{{ranks = 2}}, {{ranks = 4, topology = 'star'}}]\n")
    found = grids.cells("why", quick=False)
    assert len(found) == 4 and found[0].settings == {"topology": "ring", "seed": 1, "ranks": 2}
    assert [cell.settings["seed"] for cell in found if cell.has(["seed=1", "ranks=4", "seed=2"])] == [1, 2]
    (cell,) = (cell for cell in found if cell.has(["ranks=4", "seed=2"]))
    assert cell.options == ["--topology", "star", "--seed", "2", "--preset", "gala-atari"]


def test_labels_make_no_other_run_and_the_peer_has_its_own_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grids, "HERE", tmp_path)
    text = "[[grid]]\nenv = 'A'\nseed = 1\ntotal_steps = 9\nranks = 2\nsketch_gradients = true\nlevel = 3\n"
    (tmp_path / "why.toml").write_text(f"{text}method = ['one', 'other', 'stable-baselines3']\n")
    ours, theirs = grids.cells("why", quick=False)
    assert theirs.is_peer and theirs.options == ["--env", "A", "--seed", "1", "--total-steps", "9"]
    assert not ours.is_peer and ours.options == [*theirs.options, "--sketch-gradients", "--preset", "gala-atari"]
    assert ours.name == Cell({name: ours.settings[name] for name in ours.settings.keys() - {"level", "method"}}).name
    assert Cell({"preset": "atari", "sketch_gradients": False}).options == [
        "--preset", "atari", "--no-sketch-gradients",
    ]  # fmt: skip


@pytest.fixture
def questions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with one question of two runs, in which `gather.main` works."""
    (tmp_path / "why.toml").write_text("[[grid]]\nranks = 1\nseed = [1, 2]\n")
    monkeypatch.setattr(grids, "HERE", tmp_path)
    monkeypatch.setattr(gather, "RESULTS", tmp_path)
    monkeypatch.setattr(gather, "RUNS", tmp_path / "runs")
    monkeypatch.setattr(gather.os, "environ", {**gather.os.environ})
    monkeypatch.setattr(gather.signal, "signal", lambda *_: None)
    return tmp_path


def test_a_published_run_is_repeated_only_on_request_and_into_another_table(
    questions: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gather.Gatherer, "gather", lambda _, cell, table: table.add({"run": cell.name}))
    for options in ([], [], ["--again", "--where", "seed=2"]):
        monkeypatch.setattr(sys, "argv", ["gather.py", *options])
        assert gather.main() == 0
    assert len(pd.read_csv(questions / "why.csv")) == 2
    assert [*pd.read_csv(questions / "runs" / "why.csv")["run"]] == [Cell({"ranks": 1, "seed": 2}).name]


def test_drivers_that_share_a_table_keep_the_rows_of_each_other(tmp_path: Path) -> None:
    tables = {name: gather.Table(tmp_path / "why.csv") for name in "abcd"}

    def add(name: str) -> None:
        for seed in range(10):
            tables[name].add({"run": f"{name}{seed}", name: seed})

    with ThreadPoolExecutor(len(tables)) as pool:
        list(pool.map(add, tables))
    assert tables["a"].runs == {f"{name}{seed}" for name in tables for seed in range(10)}
    assert pd.read_csv(tmp_path / "why.csv")[[*tables]].sum().tolist() == [45] * 4


def test_a_run_is_left_to_the_driver_that_has_it_until_that_one_is_killed(tmp_path: Path) -> None:
    cell, path = Cell({"method": grids.PEER, "total_steps": 9}), tmp_path / "why.csv"
    (folder := tmp_path / cell.name).mkdir()
    (folder / peer.GAMES).write_text("time_s,agent_steps,episode_return\n1,9,5\n")
    gatherer, table = gather.Gatherer(tmp_path), gather.Table(path)
    hold = "import filelock, sys\nwith filelock.FileLock(sys.argv[1]): print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", hold, f"{folder}.lock"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout and other.stdout.readline()
        gatherer.gather(cell, table)
        assert not path.exists() and not gatherer.failed
        other.kill()
    # The second call is that of a driver which began before the row was there.
    for _ in range(2):
        gatherer.gather(cell, table)
    assert [*pd.read_csv(path)["mean_return"]] == [5]


def test_a_row_names_the_commit_at_which_its_run_began(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def commit() -> str:
        git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@b", "-c", "commit.gpgsign=false"]
        for words in (["init", "-q"], ["commit", "-q", "--allow-empty", "-m", "next"]):
            subprocess.run([*git, *words], check=True)
        return subprocess.check_output([*git, "rev-parse", "--short", "HEAD"], text=True).strip()

    def train(_self: object, _cell: Cell, folder: Path) -> None:
        folder.mkdir()
        pd.DataFrame({"time_s": [1], "agent_steps": [1], "episode_return": [5]}).to_csv(folder / peer.GAMES)
        commits.append(commit())
        (tmp_path / "gala_mpi").mkdir(exist_ok=True)
        (tmp_path / "gala_mpi" / "new.py").touch()

    monkeypatch.setattr(gather, "ROOT", tmp_path)
    monkeypatch.setattr(gather.Gatherer, "_train", train)
    commits, gatherer = [commit()], gather.Gatherer(tmp_path)
    for seed in (1, 2):
        gatherer.gather(Cell({"method": grids.PEER, "seed": seed, "total_steps": 1}), gather.Table(tmp_path / "a.csv"))
    assert [*pd.read_csv(tmp_path / "a.csv", dtype=str)["commit"]] == [commits[0], f"{commits[1]}-dirty"]


def test_a_run_that_was_skipped_gets_its_row_at_the_end(questions: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = grids.cells("why", quick=False)
    gather.RUNS.mkdir()
    (other := FileLock(gather.RUNS / f"{first.name}.lock", thread_local=False)).acquire()

    def finish(_self: object, cell: Cell, _folder: Path, table: gather.Table) -> None:
        table.add({"run": cell.name})
        other.release()

    monkeypatch.setattr(gather.Gatherer, "_finish", finish)
    monkeypatch.setattr(sys, "argv", ["gather.py", "--at-once", "1"])
    assert gather.main() == 0
    assert [*pd.read_csv(questions / "why.csv")["run"]] == [second.name, first.name]


@pytest.mark.slow
def test_the_published_tables_are_what_their_commands_print() -> None:
    assert any(pages.RESULT.search(page.read_text("utf-8")) for page in pages.PAGES.glob("*.md"))
    stale = [page.name for page in pages.PAGES.glob("*.md") if pages.current(page) != page.read_text("utf-8")]
    assert not stale, "run benchmarks/learning/evidence/pages.py, and see whether the text of these pages still holds"


@pytest.mark.parametrize("question", grids.questions())
def test_a_grid_lists_exactly_the_published_runs(question: str) -> None:
    listed = {cell.name for cell in grids.cells(question, quick=False)}
    assert listed == gather.Table(gather.RESULTS / f"{question}.csv").runs


def test_a_page_gets_the_tables_and_the_figure_of_the_command_below_them(tmp_path: Path) -> None:
    rest = dict.fromkeys([*evidence.FACTS, *evidence.NUMBERS], 1) | {"env": "A", "seed": 1}
    rows = [rest | {"method": "a b", "mean_return": 7}, rest | {"method": "c"}]
    pd.DataFrame(rows).to_csv(tmp_path / "why.csv", index=False)
    before = "| by hand |\n\nText.\n\n"
    after = f'\n    gala-mpi-analysis robustness "{tmp_path}/why.csv" \\\n      --methods c "a b"\n\n![](a.png)\n'
    (page := tmp_path / "page.md").write_text(f"{before}| method | old |\n{after}")
    table = "| method | runs | iqm of the return | beats c |\n| --- | --- | --- | --- |\n"
    assert pages.current(page, draw=True) == f"{before}{table}| c | 1 | 1 |  |\n| a b | 1 | 7 | 1 |\n{after}"
    assert [path.name for path in tmp_path.glob("*.png")] == ["a.png"]
    page.write_text(f"| iqm of the return | method |\n| --- | --- |\n| 9 | c |\n{after}")
    assert pages.current(page) == f"| iqm of the return | method |\n| --- | --- |\n| 1 | c |\n| 7 | a b |\n{after}"
    page.write_text(f"| by hand |\n\n{table}{after}")
    with pytest.raises(pages.RunError, match="by hand"):
        pages.current(page)


def test_a_level_is_reached_by_a_hundred_games_and_not_by_the_first(tmp_path: Path) -> None:
    games = pd.DataFrame({"time_s": np.arange(300.0), "agent_steps": 10 * np.arange(300)})
    games.assign(episode_return=[9] + 199 * [0] + 100 * [10]).to_csv(tmp_path / peer.GAMES, index=False)
    found = {"mean_return": 10, "seconds": 299, "steps_to_level": 2490, "seconds_to_level": 249}
    assert measures.measure_peer(tmp_path, 5) == found
    assert np.isnan(measures.measure_peer(tmp_path, 11)["steps_to_level"])


def test_methods_are_held_against_the_level_of_the_peer_and_against_the_first(tmp_path: Path) -> None:
    returns = {"stable-baselines3": [2, 4], "good": [3, 5, 6, 7], "poor": [0, 1, 2, np.nan]}
    rows = [
        {"env": "A", "method": method, "all_simulators": 64 - 48 * (len(own) == 2), "seed": seed, "mean_return": value}
        for method, own in returns.items()
        for seed, value in enumerate(own)
    ]
    rows += [rows[2] | {"all_simulators": 256}, rows[2] | {"env": "B"}]
    path, rest = tmp_path / "why.csv", dict.fromkeys([*evidence.FACTS, *evidence.NUMBERS], 1)
    pd.DataFrame(rest | row for row in rows).to_csv(path, index=False)
    done = analyse("robustness", path, "--where", "all_simulators=64.0", "--methods", "poor", "good")
    assert done.returncode == 0 and (tmp_path / "why.png").exists(), done.stderr
    # The run without an episode counts as the worst.
    for line in ("| A | good | 4 | 3 | 4 | 5.5 (", "| A | poor | 4 | 3 | 0 | 0.5 (", "| B | good | 1 |  |  | 3 |"):
        assert line in done.stdout
    assert "over A\n" in done.stdout and "| beats poor |" in done.stdout and ") | 1 (1 to 1) |" in done.stdout
    for more, said in (((), "expected --where"), (("--methods", "best"), "--methods best")):
        done = analyse("robustness", path, *more)
        assert done.returncode == 2 and said in done.stderr and done.stderr.count("\n") == 1


def test_methods_are_compared_at_each_value_of_a_setting_on_one_scale(tmp_path: Path) -> None:
    returns = {("stable-baselines3", None): 5, ("one", 256): 4, ("one", 64): 8, ("one", 16): 10}
    returns |= {("many", 64): 0, ("many", 256): 6, ("many", 512): 5}
    rows = [
        {"env": env, "method": method, "size": size, "seed": seed, "mean_return": factor * value}
        for (method, size), value in returns.items()
        for env, factor in (("A", 1), ("B", 10))
        for seed in (1, 2)
    ]
    # Only one task has this size. So the run has no line in the second table, and does not stretch its scale.
    rows.append(rows[-1] | {"size": 32, "mean_return": 900})
    path, rest = tmp_path / "why.csv", dict.fromkeys([*evidence.FACTS, *evidence.NUMBERS], 1)
    pd.DataFrame(rest | row for row in rows).to_csv(path, index=False)
    for name in ("ranks", "env", ""):
        done = analyse("robustness", path, "--x", name)
        assert done.returncode == 2 and f"--x {name}: " in done.stderr and done.stderr.endswith(": size\n")
        assert not done.stdout and not (tmp_path / "why.png").exists()
    done = analyse("robustness", path, "--x", "size")
    assert done.returncode == 0 and (tmp_path / "why.png").exists(), done.stderr
    first, _, second, _ = done.stdout.split("\n\n")
    assert "| B | 32 | many | 1 | 50 | 1 | 900 | 900 | 900 |" in first
    assert second.splitlines()[2:] == [
        "| 16 | one | 4 | 4 | 1 (1 to 1) |  |",
        "| 64 | one | 4 | 4 | 0.8 (0.8 to 0.8) |  |",
        "| 64 | many | 4 | 0 | 0 (0 to 0) | 0 (0 to 0) |",
        "| 256 | one | 4 | 0 | 0.4 (0.4 to 0.4) |  |",
        "| 256 | many | 4 | 4 | 0.6 (0.6 to 0.6) | 1 (1 to 1) |",
        "| 512 | many | 4 | 4 | 0.5 (0.5 to 0.5) |  |",
    ]


@pytest.mark.job
def test_the_peer_goes_on_from_what_it_has_saved(tmp_path: Path) -> None:
    def games(steps: int) -> pd.DataFrame:
        options = ["--env", "CartPole-v1", "--seed", "1", "--total-steps", str(steps), "--save-every-s", "0"]
        subprocess.run([sys.executable, peer.__file__, tmp_path, *options], check=True, timeout=280)
        return pd.read_csv(tmp_path / peer.GAMES)

    before, after = games(400), games(1200)
    assert len(before) and after[: len(before)].equals(before)
    assert after["time_s"].is_monotonic_increasing and 400 < after["agent_steps"].max() <= 1200


def test_slopes_are_those_of_the_power_law_that_made_the_runs(tmp_path: Path) -> None:
    runs = pd.DataFrame(itertools.product([1, 2], [0.001, 0.003], [0.01, 0.5]), columns=["seed", "rate", "gap"])
    runs["radius"] = runs["rate"] * runs["gap"] ** -0.5 * np.exp(0.1 * runs["seed"])
    # Independent agents have no gap.
    runs.loc[len(runs)] = 1, 0.001, np.nan, 7.0
    runs.assign(**dict.fromkeys([*evidence.FACTS, *evidence.NUMBERS], 1)).to_csv(tmp_path / "why.csv", index=False)
    done = analyse("evidence", tmp_path / "why.csv", "--numbers", "radius", "--slopes", "rate", "gap")
    # Residuals of 0.05 with 5 degrees of freedom: 2.571 * sqrt(8 * 0.05**2 / 5 / 8) / (ln(3) / 2) = 0.105.
    said = "rate to the power 1.00 (+- 0.10), and gap to the power -0.50 (+- 0.03), over 8 runs"
    assert said in done.stdout, done.stderr
    for columns in (["rate", "rate"], ["steps"], ["ranks"]):
        done = analyse("evidence", tmp_path / "why.csv", "--numbers", "radius", "--slopes", *columns)
        assert done.returncode == 2 and f"--slopes {columns[0]}" in done.stderr and done.stderr.count("\n") == 1


@pytest.mark.parametrize("question", grids.questions())
def test_every_question_names_settings_that_a_run_has(question: str) -> None:
    from gala_mpi.cli.train import check, parse

    seen: set[tuple[str, object]] = set()
    for cell in grids.cells(question, quick=False) + grids.cells(question, quick=True):
        # To check all combinations would take half a minute.
        if cell.is_peer:
            assert zoo.a2c_settings(cell.settings["env"])
        elif new := {*cell.settings.items()} - seen:
            check(parse(cell.options), cell.settings["ranks"])
            seen |= new


def test_the_analysis_reads_and_draws_every_table_that_is_published(tmp_path: Path) -> None:
    tables = sorted((ROOT / "benchmarks" / "results" / "evidence").glob("*.csv"))
    assert tables
    for path in tables:
        _, differing = evidence.read(path, [])
        done = analyse("evidence", path, "--x", differing[-1], "--out", tmp_path)
        assert done.returncode == 0, done.stderr
        assert (tmp_path / f"{path.stem}.png").stat().st_size > 0


def test_a_setting_that_only_some_runs_name_is_empty_for_the_others(tmp_path: Path) -> None:
    path, rest = tmp_path / "why.csv", [*evidence.FACTS, *evidence.NUMBERS]
    rows = [["1", "hopper", "", ""], ["1", "minatar", "A", "64"], ["1", "minatar", "B", "16"]]
    lines = [["seed", "preset", "env", "simulators", *rest], *(row + ["2389"] * len(rest) for row in rows)]
    path.write_text("\n".join(map(",".join, lines)))
    done = analyse("evidence", path, "--x", "env")
    assert done.returncode == 0, done.stderr
    assert "| hopper |  |  | 1 | 0 | 2,389 |" in done.stdout and "| minatar | A | 64 | 1 |" in done.stdout
    assert len(evidence.read(path, ["simulators=64"])[0]) == 1
    assert list(evidence.read(path, ["simulators="])[0]["preset"]) == ["hopper"]
    assert list(evidence.read(path, ["env=", "preset=minatar", "env=B"])[0]["env"]) == ["B"]
    assert list(evidence.read(path, ["simulators=", "simulators=64"])[0]["preset"]) == ["hopper", "minatar"]


def test_a_table_leaves_out_only_settings_that_follow_from_those_it_shows(tmp_path: Path) -> None:
    rest = dict.fromkeys([*evidence.FACTS, *evidence.NUMBERS], 7) | {"seed": 1}
    rows = [{"env": "A", "method": "one"}, {"env": "A", "method": "two", "ranks": 2}, {"env": "B", "method": "one"}]
    pd.DataFrame(rest | row for row in rows).to_csv(path := tmp_path / "why.csv", index=False)
    done = analyse("evidence", path, "--by", "method", "--where", "env=A", "--numbers", "entropy")
    assert done.stdout.splitlines()[-2:] == ["| one | 1 | 0 | 7 |", "| two | 1 | 0 | 7 |"], done.stderr
    for name, said in (("method", "expected env in it too"), ("seed", "expected one of env, method, ranks")):
        done = analyse("evidence", path, "--by", name)
        assert done.returncode == 2 and said in done.stderr and done.stderr.count("\n") == 1 and not done.stdout


@pytest.mark.job
def test_a_run_that_was_stopped_goes_on_and_gets_one_row(tmp_path: Path) -> None:
    more = {"total_steps": 30_000, "sketch_every_s": 0.05, "sketch_gradients": True, "level": 10}
    cell, path = Cell(CARTPOLE | more), tmp_path / "why.csv"
    first = gather.Gatherer(tmp_path)

    def stop() -> None:
        until_s = time.monotonic() + 300
        while not (tmp_path / cell.name / "run.json").exists() and time.monotonic() < until_s:
            time.sleep(0.01)
        first.stop()

    stopper = threading.Thread(target=stop)
    stopper.start()
    first.gather(cell, gather.Table(path))
    stopper.join()
    assert not path.exists() and (tmp_path / cell.name / "run.json").exists()
    second = gather.Gatherer(tmp_path)
    second.gather(cell, gather.Table(path))
    assert not second.failed, Path(f"{tmp_path / cell.name}.log").read_text()
    (row,) = csv.DictReader(path.read_text().splitlines())
    assert (row["run"], row["starts"], row["exit_code"]) == (cell.name, "2", "0") and int(row["steps"]) >= 30_000
    assert 0 <= float(row["dead_units"]) < 1 and float(row["mean_return"]) > 0
    # Two ranks in a ring have their mean after one mix.
    assert float(row["radius"]) > 0 and float(row["gap"]) == 1
    assert 0 < float(row["steps_to_level"]) < 30_000 and -1 <= float(row["correlation"]) < 1
    assert 0 < float(row["correlation_error"]) < 1
    assert gather.Table(path).runs == {cell.name}
    done = analyse("evidence", path)
    assert done.returncode == 0 and f"| 1 | {0 if abs(float(row['explained_variance'])) > 1e-4 else 1} |" in done.stdout
