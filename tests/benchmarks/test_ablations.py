"""The ablations switch off what exists, share and resume their runs, and give the manual's table."""

import shlex
from dataclasses import replace

import pytest
from conftest import ROOT

from gala_mpi.learning.ppo import HEURISTICS, PPOHeuristics
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.schema import flat_values

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    import ablate
    from suite.ablation import Ablation, ablations_of, algorithms, gain_of, joint_rows, overridden, row
    from suite.jobs import our_version
    from suite.tasks import TASKS_AND_PROBES

ONE = Ablation("one", "Why.", "corridor", settings={"gamma": 0.5}, seeds=2)
OTHER = replace(ONE, name="other", settings={"gamma": 0.6})


def results_of(ablation, with_it, without, version="earlier"):
    """The corridor's return is its score."""
    results = []
    for runs, returns in zip(ablation.pairs("ppo", version), zip(with_it, without, strict=True), strict=True):
        results += [replace(run, mean_return=one) for run, one in zip(runs, returns, strict=True)]
    return results


@pytest.mark.parametrize("algorithm", algorithms())
def test_experiments_name_what_exists_and_no_held_out_task(algorithm):
    for ablation in ablations_of(algorithm):
        assert not any(TASKS_AND_PROBES[task].held_out for task in ablation.tasks.split()), ablation.name
        assert {*ablation.settings, *ablation.given} <= flat_values(TrainConfig()).keys(), ablation.name
        with overridden(ablation.constants):
            assert bool(ablation.tasks) == bool(ablation.settings or ablation.constants), ablation.name


def test_the_example_in_the_help_names_ablations_that_exist():
    (example,) = (line for line in ablate.__doc__.splitlines() if "--only" in line)
    args = ablate.options().parse_args(shlex.split(example)[2:])
    assert [ablation.name for ablation in ablate.chosen(args.algorithm, args.only)] == args.only


def test_only_without_an_algorithm_is_refused(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["ablate.py", "--only", "curiosity"])
    assert ablate.main() == 2
    assert "name the algorithm" in capsys.readouterr().err


def test_a_constant_is_overridden_only_within_the_block():
    name = f"{PPOHeuristics.__module__}:HEURISTICS.first_horizon"
    with overridden({name: 3}):
        assert HEURISTICS.first_horizon == 3
    with pytest.raises(AttributeError), overridden({name: 3, f"{name}_misspelt": 1}):
        pass
    assert PPOHeuristics() == HEURISTICS


def test_the_queue_shares_the_default_and_skips_results_of_the_same_preset():
    assert len(ablate.missing([ONE, OTHER], "ppo", results_of(ONE, [1, 1], [0, 0]))) == 6
    done = results_of(ONE, [1, 1], [0, 0], our_version())
    assert [run.label for run in ablate.missing([ONE, OTHER], "ppo", done)] == ["without other"] * 2


def test_the_interval_is_welchs():
    """Both means have a variance of 1/3, which gives four degrees of freedom, whose quantile is 2.776."""
    assert gain_of({"task": ([4, 5, 6], [1, 2, 3])}) == pytest.approx((3, 2.776 * (2 / 3) ** 0.5), rel=1e-3)


def test_a_row_claims_no_more_than_was_measured():
    clear = results_of(ONE, [1.0, 1.01], [0.0, 0.01])
    assert "**+1.00**" in row(ONE, "ppo", clear)
    unclear = results_of(ONE, [1.0, 0.2], [0.0, 0.8])
    assert "**" not in row(ONE, "ppo", unclear)
    assert "unproven" in row(ONE, "ppo", unclear) and "unproven" not in row(ONE, "ppo", clear)
    assert "a guard" in row(replace(ONE, guard=True), "ppo", unclear)
    assert "not measured" in row(ONE, "ppo", clear[:-1])
    assert "never triggered" in row(ONE, "ppo", results_of(ONE, [1.0, 0.5], [1.0, 0.5]))
    assert "not measured" in row(ONE, "ppo", [*clear[:-1], replace(clear[-1], version="later")])


def test_a_joint_row_has_every_seed_and_the_gain_with_all():
    results = results_of(ONE, [1.0, 1.01], [0.0, 0.01])
    with_all, without = joint_rows(
        "ppo", [replace(run, label=run.label.replace("default", "with all")) for run in results]
    )
    assert with_all == "| PPO: with all | corridor 1.00, 1.01 |  |"
    assert without.startswith("| PPO: without one | corridor 0.00, 0.01 | **+1.00** ± ")


def test_a_timed_row_has_the_share_of_the_time():
    results = results_of(ONE, [1.0, 0.9], [0.9, 1.0])
    results = [replace(run, processor_s=seconds) for run, seconds in zip(results, [1, 2, 3, 6], strict=True)]
    assert "in 0.50 of the time" in row(replace(ONE, timed=True), "ppo", results)


def test_the_page_has_the_table_of_the_raw_files():
    for table in (ablate.table, ablate.joint_table):
        assert table(ablate.RESULTS) in ablate.PAGE.read_text("utf-8"), "run benchmarks/learning/ablate.py --page"
