"""The statistics and the tables of `compare`, on runs whose numbers are known."""

import itertools
import re

import ale_py
import gymnasium
import numpy as np
import pandas as pd
import pytest
from commands import run_eval
from conftest import SUPPORT
from made_runs import CONFIG, episode, row, write_rank
from scipy import stats

from gala_analysis import aggregates, compare, learning_curves
from gala_analysis.command_line import options, read_runs
from gala_analysis.paper_tables import PaperTable, costs_table
from gala_analysis.runs import RunError, read_run
from gala_mpi.runs.atari57 import ATARI_5, game_of, references
from gala_mpi.runs.results import MEMBERSHIP_FILE, SCORE_FILE, Membership, Score, read_score

PROTOCOL = "2 episodes, greedy actions, protocol classic"


def make(folder, method, env, seed, evaluated, watts=None, seconds=36.0, **environment):
    """A run of a study, of 100 steps in some `seconds`, whose one episode of training has the return 7."""
    run = folder / f"{method}-{env.replace('/', '-')}-{seed}"
    config = CONFIG | {"run": CONFIG["run"] | {"seed": seed}, "environment": {"env": env, **environment}}
    recorder = write_rank(run, 0, size=1, config=config, env_id=env)
    episode(recorder, seconds, 100, 7)
    row(recorder, "updates", time_s=seconds, update=1, agent_steps=100)
    if watts:
        row(recorder, "devices", time_s=36.0, update=1, device=b"0", utilisation=0.5, power_w=watts, energy_j=np.nan)
    recorder.close()
    MEMBERSHIP_FILE.write(run, Membership(method, {}, []))
    if evaluated is not None:
        SCORE_FILE.write(run, Score([evaluated - 1, evaluated + 1], PROTOCOL, ""))
    return str(run)


def at_level(game, score):
    random, human = references()[game]
    return random + score * (human - random)


def test_the_57_games_exist_and_have_the_published_scores():
    gymnasium.register_envs(ale_py)
    assert len(references()) == 57 and all(f"ALE/{game}-v5" in gymnasium.registry for game in references())
    assert references()["Pong"] == (-20.7, 14.6) and references()["UpNDown"] == (533.4, 11693.2)
    assert ATARI_5.keys() < references().keys()
    ids = "ALE/Pong-v5", "PongNoFrameskip-v4", "Pong-v0", "MinAtar/Breakout-v1", "ALE/Tetris-v5"
    assert list(map(game_of, ids)) == ["Pong", "Pong", "Pong", None, None]


@pytest.mark.parametrize("shape", [(1, 1), (2, 3), (3, 5), (10, 7)])
def test_the_measures_are_those_that_rliable_defines(shape):
    """Its matrices are (runs, tasks). Whole numbers give ties."""
    one, other = np.random.default_rng(1).integers(0, 6, (2, *shape)).astype(float)
    tasks = list(one.T)
    assert aggregates.interquartile_mean(tasks) == pytest.approx(stats.trim_mean(one, 0.25, axis=None))
    assert aggregates.median(tasks) == np.median(one.mean(0)) and aggregates.mean(tasks) == pytest.approx(one.mean())
    assert aggregates.share_above(2)(tasks) == pytest.approx((one > 2).mean())
    wins = stats.mannwhitneyu(one, other, method="asymptotic").statistic.mean() / shape[0] ** 2
    assert aggregates.probability_of_improvement([*tasks, *other.T]) == pytest.approx(wins)


def test_an_interval_resamples_the_runs_of_each_task_and_not_the_tasks():
    assert aggregates.estimate(aggregates.mean, [np.zeros(3), np.full(3, 8.0)]) == (4, 4, 4)
    tasks = [np.array([0.0, 1, 5]), np.array([10.0, 12, 19])]
    resamples = (np.array(list(itertools.product(task, repeat=3))).mean(1) for task in tasks)
    exact = np.percentile(np.add.outer(*resamples) / 2, [2.5, 97.5])
    assert aggregates.estimate(aggregates.mean, tasks)[1:] == pytest.approx(exact, abs=0.2)


@pytest.mark.extended
def test_games_get_human_normalised_scores_in_tables_that_name_their_protocol(tmp_path):
    levels = dict(zip(ATARI_5, (0.09, 0.99, 0.09, 9.99, -0.5), strict=True))
    runs = [
        make(tmp_path, "a_b", f"ALE/{game}-v5", seed, at_level(game, level + 0.01 * sign), watts=200)
        for game, level in levels.items()
        for seed, sign in ((1, -1), (2, 1))
    ]
    # What a method changes makes no other game.
    runs += [make(tmp_path, "c", f"ALE/{game}-v5", 1, at_level(game, 0), episodic_life=False) for game in levels]
    compare.main([*runs, "--by", "method", "--out", str(tmp_path / "out")])
    tables = {path.stem: pd.read_csv(path) for path in (tmp_path / "out").glob("*.csv")}
    assert len(tables) == 6 and all(table["protocol"].str.contains(PROTOCOL).all() for table in tables.values())
    first = tables["compare-groups"].iloc[0]
    assert first[["median", "mean", "iqm"]].tolist() == pytest.approx([0.09, 2.132, 0.39])
    assert first["atari_5"] == pytest.approx((10 ** (0.3820 + 2 * 0.0679 + 0.3108 + 3 * 0.1241) - 1) / 100)
    costs = tables["compare-costs"][["frames", "seconds", "utilisation", "power_w", "energy_wh"]]
    assert costs.iloc[0].tolist() == pytest.approx([400, 36, 0.5, 200, 2]) and costs.iloc[1].isna().sum() == 3
    markdown, latex = ((tmp_path / "out" / name).read_text() for name in ("compare.md", "compare.tex"))
    assert markdown.count("trained under classic but no episodic life") == latex.count("trained under") == 3
    assert r"Qbert & 163.9 & 13,455.0 & $-$6,481.7 $\pm$ 132.9 (2) & 163.9 (1) \\" in latex and r"& a\_b & c" in latex


@pytest.mark.extended
def test_other_environments_get_their_returns_and_training_counts_until_all_are_evaluated(tmp_path):
    runs = [make(tmp_path, "a", "MinAtar/Breakout-v1", seed, value) for seed, value in ((1, 10), (2, 20), (3, None))]
    for chosen, cell, protocol in ((runs[:2], "15.0 ± 5.0", "Evaluation: 2 episodes"), (runs, "7.0 ± 0.0", "Training")):
        compare.main([*chosen, "--by", "method", "--out", str(tmp_path)])
        text = (tmp_path / "compare.md").read_text()
        assert cell in text and text.count(protocol) == 3 and "uman" not in text and "GPU" not in text
    with pytest.raises(RunError, match="has no evaluation"):
        compare.main([*runs, "--by", "method", "--score", "evaluation"])


@pytest.mark.parametrize(
    ("places", "cells", "is_crowded"),
    [
        ([("a", [0]), ("a", [0])], ["2", "1"], True),
        ([("a", [0]), ("b", [0])], ["2", "2"], False),
        ([("a", [0, 1]), ("a", [1, 2])], ["2", "3"], False),
        ([("a", [0]), ("a", [])], ["2", "200"], False),
    ],
    ids=["one core", "two nodes", "overlapping", "not recorded"],
)
def test_the_costs_name_the_cores_and_say_if_ranks_outnumbered_them(places, cells, is_crowded, tmp_path):
    for rank, (node, cores) in enumerate(places):
        recorder = write_rank(tmp_path, rank, config=CONFIG, node=node, **({"cores": cores} if cores else {}))
        row(recorder, "updates", time_s=1.0, update=1, agent_steps=100)
        recorder.close()
    (given,) = runs = read_runs(options("compare", "").parse_args([str(tmp_path)]))
    table = pd.DataFrame([{"run": given.name, "group": "a", "protocol": PROTOCOL}])
    printed = costs_table(compare.mean_costs(table, runs), table, "")
    assert printed.rows[0][1:3] == cells
    assert ("outnumbered" in printed.caption) == is_crowded


def figure_text(path):
    """The texts of an SVG figure, which matplotlib repeats in comments."""
    return " ".join(re.findall(r"<!-- (.*?) -->", path.read_text()))


@pytest.mark.extended
def test_a_game_without_differences_is_left_out_and_the_captions_say_what_is_missing(tmp_path):
    runs = [
        make(tmp_path, method, env, 1, value, seconds=seconds)
        for env, values, seconds in (("Tied-v0", (0, 0), 1.0), ("Other-v0", (8, 4), 4.0))
        for method, value in zip("ab", values, strict=True)
    ]
    compare.main([*runs, "--by", "method", "--note", "Unfinished.", "--out", str(tmp_path / "compare.svg")])
    groups = pd.read_csv(tmp_path / "compare-groups.csv")
    assert groups[["median", "iqm", "mean"]].to_numpy().tolist() == [[1, 1, 1], [0, 0, 0]]
    tables, figure = (tmp_path / "compare.md").read_text(), figure_text(tmp_path / "compare.svg")
    for text in (tables, figure):
        assert "scored alike there: Tied-v0." in text and "only one seed" in text and "Unfinished." in text
        assert "95 %" not in text
    assert "on 1 task." in tables and re.search(r" 100 \| +2.5 s \| +40 \|", tables)


@pytest.mark.extended
def test_curves_explain_their_bands_and_keep_the_metrics_of_games_apart(tmp_path, monkeypatch):
    runs = [make(tmp_path, "a", env, seed, None) for env in ("One-v0", "Two-v0") for seed in (1, 2)]
    points = pd.DataFrame({"table": ["scalars"], "name": "surprise", "agent_steps": 100, "value": 1.0})
    monkeypatch.setattr(learning_curves, "metric_curves", lambda run, window: points)
    learning_curves.main([*runs, "--by", "method", "--note", "Unfinished.", "--out", str(tmp_path / "a.svg")])
    returns, metrics = figure_text(tmp_path / "a.svg"), figure_text(tmp_path / "a-metrics.svg")
    assert "minimum and maximum. Unfinished." in returns and "resumed" not in returns
    assert "One-v0 surprise" in metrics and "Two-v0 surprise" in metrics and "Unfinished." in metrics


def test_a_score_ends_when_its_run_trains_on(tmp_path):
    SCORE_FILE.write(tmp_path, Score([1.0], "", "earlier"))
    assert read_score(tmp_path).mean_return == 1
    (tmp_path / "checkpoints" / "rank-00000").mkdir(parents=True)
    (tmp_path / "checkpoints" / "rank-00000" / "segment-0-update-000000000001.safetensors").touch()
    assert read_score(tmp_path) is None


@pytest.mark.extended
def test_curves_count_the_frames_of_each_protocol(tmp_path):
    runs = [make(tmp_path, f"skip-{skip}", "ALE/Pong-v5", 1, None, frame_skip=skip) for skip in (4, 5)]
    learning_curves.main([*runs, "--by", "method", "--x", "frames", "--out", str(tmp_path)])
    lines = pd.read_csv(tmp_path / "learning-curve-groups.csv")
    assert lines["frames"].tolist() == [400, 500] and lines["task"].nunique() == 1


def test_no_name_breaks_a_table():
    table = PaperTable("50 % & more", ["Method", "x"], [["[a]|b_{c}", "-1"]])
    assert r"| \[a]\|b_{c} |" in table.as_markdown() and r"\caption{50 \% \& more}" in table.as_latex()
    assert r"{[}a{]}\textbar{}b\_\{c\} & $-$1 \\" in table.as_latex()


def boiler(folder, method, episode_return, charge):
    """A run of a study whose episodes of training and of evaluation all have this return and charge."""
    run = folder / method
    recorder = write_rank(run, 0, size=1, config=CONFIG)
    when = {"time_s": 36.0, "update": 1}
    row(recorder, "episodes", **when, agent_steps=100, episode_return=episode_return, charge=charge)
    row(recorder, "evaluations", **when, mean_return=episode_return, mean_charge=charge)
    row(recorder, "updates", **when, agent_steps=100)
    recorder.close()
    MEMBERSHIP_FILE.write(run, Membership(method, {}, []))
    SCORE_FILE.write(run, Score([episode_return], "1 episode", "", [charge] if charge else []))
    return str(run)


@pytest.mark.extended
@pytest.mark.parametrize("score", ["evaluation", "training"])
def test_a_policy_that_trips_the_plant_is_ranked_with_its_charges(tmp_path, capsys, score):
    runs = [boiler(tmp_path, "trips", -2.0, -300.0), boiler(tmp_path, "holds", -20.0, 0.0)]
    compare.main([*runs, "--by", "method", "--score", score, "--out", str(tmp_path)])
    table = pd.read_csv(tmp_path / "compare.csv")
    assert dict(zip(table["group"], table["score"], strict=True)) == {"trips": -302, "holds": -20}
    assert "include the charges" in capsys.readouterr().out


def test_the_curves_of_a_policy_that_trips_have_its_charges(tmp_path):
    run = read_run(boiler(tmp_path, "trips", -2.0, -300.0))
    assert learning_curves.curve(run, 10)[["mean_return", "failures"]].to_numpy().tolist() == [[-302, 1]]
    assert learning_curves.metric_curves(run, 10)["value"].tolist() == [-302]


@pytest.mark.extended
def test_training_and_its_evaluations_store_their_charges(one_mpi, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(SUPPORT)
    env = ["--env", "tripping:Boiler", "--env-kwargs", "trip=is declared", "--env-kwargs", "gain=20"]
    small = ["--algorithm", "a2c", "--simulators", "2", "--total-steps", "200", "--max-episode-steps", "40"]
    # The first policy trips the plant, and must not learn better.
    small += ["--learning-rate", "1e-9"]
    arguments = [*env, *small, "--eval-every", "200", "--out", str(tmp_path / "run")]
    done = one_mpi.run(1, "-m", "gala_mpi", "train", *arguments, cwd=SUPPORT)
    assert done.returncode == 0, done.stderr
    run = read_run(tmp_path / "run")
    assert run.table("episodes")["charge"].min() < -40 and run.table("evaluations")["mean_charge"].min() < -40
    assert run_eval([str(run.folder), *env, "--policy", "0", "--episodes", "2", "--score"]) == 0
    score = read_score(run.folder)
    assert score.mean_return < np.mean(score.returns) - 40
