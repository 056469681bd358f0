"""The sweeps of gossip against all-reduce can be read, resumed and drawn."""

from dataclasses import replace

import pytest
from conftest import ROOT

from gala_mpi.cli.main import parse_options

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from suite.grids import read_list
    from suite.results import RESULTS, read
    from suite.tables.curves import draw_sweep

SWEEPS = sorted((ROOT / "benchmarks/learning/sweeps").glob("*.toml"))


@pytest.mark.parametrize("path", SWEEPS, ids=lambda path: path.stem)
def test_a_sweep_names_real_settings_and_has_its_published_runs(path):
    runs = read_list(str(path))
    settings = {name: value for run in runs for name, value in run.settings.items()}
    switches = {"True": "--{}", "False": "--no-{}"}
    flags = [switches.get(str(value), "--{}={}").format(name, value) for name, value in settings.items()]
    assert parse_options("train", [flag.replace("_", "-") for flag in flags])
    assert all(replace(run, version="") in runs for run in read(RESULTS / f"{path.stem}.jsonl"))


def test_a_sweep_is_drawn_only_against_a_number_that_every_run_sets(tmp_path):
    with pytest.raises(ValueError, match="--against network"):
        draw_sweep(read(RESULTS / "rates.jsonl"), tmp_path / "rates.svg", "network")


@pytest.mark.extended
def test_a_sweep_has_a_panel_for_each_network_and_a_line_for_each_job(tmp_path):
    first = read(RESULTS / "rates.jsonl")[0]
    runs = [
        replace(first, ranks=ranks, settings={"network": network, "learning_rate": rate}, mean_return=mean_return)
        for ranks in (1, 4)
        for network in ("mlp", "small-cnn")
        for rate, mean_return in ((0.1, 1.0), (0.2, None))
    ]
    draw_sweep(runs, tmp_path / "rates.svg", "learning_rate")
    drawn = (tmp_path / "rates.svg").read_text()
    assert all(words in drawn for words in ("network=mlp", "network=small-cnn", "one rank", "gossip on 4"))
