"""The paired benchmark leaves out the warm-up, gives its peers the same work, and is what the page on speed shows."""

from __future__ import annotations

import json
import sys

import pytest
from conftest import ROOT

sys.path.insert(0, str(ROOT / "benchmarks" / "speed"))
import throughput
import throughput_pairs
from peers.protocol import Meter

from gala_mpi.settings import EnvironmentConfig, LearnerConfig, TrainConfig


def test_the_warm_up_and_what_follows_the_measurement_do_not_count():
    meter = Meter(2, iter([10, 10.1, 14, 15, 16, 99]).__next__)
    assert [meter.note(steps) for steps in (0, 5, 10, 110)] == [True] * 4
    with pytest.raises(RuntimeError, match="before it was measured"):
        _ = meter.rate
    assert not meter.note(210) and not meter.note(211)
    assert meter.rate == 100


def test_a_command_is_timed_once_with_the_cpu_time_of_its_process():
    meter = Meter(100)
    throughput_pairs.python("-c", "import time\nwhile time.process_time() < 0.2: pass")(meter)
    assert 0 < meter.rate <= 1 / 0.19


def test_a_command_that_fails_gives_no_figure():
    with pytest.raises(RuntimeError, match="exit code 3"):
        throughput_pairs.python("-c", "raise SystemExit(3)")(Meter(1))


@pytest.mark.parametrize(("seconds", "text"), [(4.5e-5, "45 µs"), (0.00137, "1.4 ms"), (0.25, "250 ms"), (2, "2.0 s")])
def test_a_time_is_written_in_its_own_unit(seconds, text):
    assert throughput.format_time(seconds) == text


@pytest.mark.extended
def test_plain_torch_makes_updates():
    from peers import plain_a2c

    environment = EnvironmentConfig(env="ALE/Pong-v5", simulators=1)
    meter = Meter(1, iter(range(9)).__next__)
    plain_a2c.train(TrainConfig(environment=environment, learner=LearnerConfig(rollout_steps=2)), meter)
    assert meter.rate == 2


@pytest.mark.extended
def test_stable_baselines_gets_the_batch_and_the_epochs_of_the_run():
    from peers import stable_baselines

    learner = LearnerConfig(algorithm="ppo", rollout_steps=8, epochs=3, minibatches=2)
    config = TrainConfig(environment=EnvironmentConfig(env="workloads:Drawn", simulators=3), learner=learner)
    model = stable_baselines.make_model(config)
    assert (model.n_envs, model.n_steps, model.n_epochs, model.batch_size) == (3, 8, 3, 12)
    assert model.policy.features_dim == 512


def test_the_table_is_that_of_the_raw_file():
    results = json.loads((ROOT / "benchmarks" / "results" / "throughput.json").read_text())
    assert results.keys() == throughput.ROWS.keys()
    assert throughput.table(results) in (ROOT / "docs" / "results" / "speed.md").read_text("utf-8")
