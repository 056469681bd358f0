"""--algorithm auto: what it starts with, and its hand-over to SAC."""

import random
import shutil
from pathlib import Path

import gymnasium
import numpy as np
import pytest
from tank_fmu import write_fmu, write_task
from warm import analyse

import gala_mpi
from gala_mpi.cli.train import defaults
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.choice import list_best, list_members
from gala_mpi.export import command as export
from gala_mpi.runs.run_folder import saved_config
from gala_mpi.settings.files import load_preset
from gala_mpi.train.auto import choose_again, find_unsuited, read_run
from gala_mpi.train.hand_over import describe_stall, is_improving
from gala_mpi.train.scaling import budget_warning


def read(size=1, base=None, dry=False, **given):
    return read_run(given, size, base, dry=dry)


def chosen(**given):
    found = read(**{"algorithm": "auto", "env": "Pendulum-v1", "total_steps": 5000} | given)
    (line,) = [note for note in found.notes if note.startswith("auto: ")]
    config = found.settings.config
    assert line.startswith(f"auto: {config.learner.algorithm}") and "\n" not in line
    assert config.run.hands_over == ("SAC goes on" in line)
    return config.learner.algorithm, line


@pytest.mark.parametrize(
    ("given", "expected", "phrase"),
    [
        ({}, "model-based", "SAC goes on"),
        ({"total_steps": 50_000, "time_limit_s": 1.0}, "ppo", "large enough for PPO"),
        ({"total_steps": 50_000, "size": 256}, "model-based", "too small for PPO on 256 ranks"),
        ({"clip_range": 0.1}, "ppo", "sac has no --clip-range"),
        ({"tau": 0.1, "total_steps": 10**6}, "sac", "ppo has no --tau"),
        ({"replay_ratio": 1.0, "total_steps": 10**6}, "sac", "ppo has no --replay-ratio"),
        ({"hidden": (2,)}, "model-based", "the settings rule out sac"),
        ({"margins": 0.0, "total_steps": 10**6}, "model-based", "SAC goes on"),
        ({"core": "gru"}, "ppo", "the settings rule out sac"),
        ({"preset": "sac"}, "sac", "the preset"),
        ({"base": load_preset("ppo")}, "ppo", "the config"),
    ],
)
def test_the_budget_and_the_settings_decide(given, expected, phrase):
    algorithm, line = chosen(**given)
    assert algorithm == expected and phrase in line


def test_without_a_budget_the_model_based_learner_gets_enough_steps_for_its_ranks():
    alone, many = (read(size, algorithm="auto", env="Pendulum-v1").settings.config for size in (1, 64))
    assert (alone.learner.algorithm, alone.run.total_steps) == ("model-based", 2000)
    assert budget_warning(many, 64) is None


def test_other_spaces_get_ppo_with_its_budget_unless_the_flags_forbid_that():
    spaces = Observations.of(gymnasium.spaces.Box(-1, 1, (4,))), Actions.of(gymnasium.spaces.Discrete(2))
    first = read(algorithm="auto", env="CartPole-v1")
    second = choose_again(first, find_unsuited(first, *spaces), 1)
    assert second.notes == ["auto: ppo for 100,000 steps, because the spaces rule out model-based and sac"]
    assert find_unsuited(second, *spaces) == []
    with pytest.raises(ConfigError, match="needs continuous actions"):
        find_unsuited(read(algorithm="auto", env="CartPole-v1", replay_ratio=1.0), *spaces)


def test_what_cannot_be_chosen_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"--algorithm: .*ppo has no --tau, sac has no --clip-range"):
        chosen(tau=0.1, clip_range=0.1)
    (tmp_path / "mine.toml").write_text('extends = "ppo"\n[learner]\nalgorithm = "auto"\n')
    with pytest.raises(ConfigError, match="give auto as a flag"):
        read(preset=str(tmp_path / "mine.toml"))


def test_only_plants_choose_unasked_and_a_named_algorithm_is_not_handed_over(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_fmu("tank.fmu")
    write_task(Path(), solver_step="0.01", actions="{ inflow = [1, 5] }")
    released = read(env="Pendulum-v1", total_steps=500)
    assert released.settings.config.learner.algorithm == "ppo" and not released.notes
    found = read(env="task.toml", dry=True)
    assert {found.settings.sources[name] for name in ("algorithm", "total_steps")} == {"chosen by --algorithm auto"}
    assert not read(env="task.toml", algorithm="model-based").settings.config.run.hands_over
    assert defaults({"env": "task.toml"})[1]["algorithm"] == defaults({"algorithm": "auto"})[1]["algorithm"] == "auto"


@pytest.mark.parametrize(
    ("tests", "expected"),
    [
        ([(100, 0.9), (300, 0.7), (500, 0.5), (600, 0.4)], True),
        ([(100, 0.9), (300, 0.3), (500, 0.3), (600, 0.28)], False),
        # After a resume, only its own tests are known.
        ([(600, 0.5), (650, 0.6)], True),
        ([(600, 0.5), (800, 0.49)], False),
        ([(600, 0.5), (800, 0.4)], True),
    ],
)
def test_a_model_improves_if_more_steps_lower_its_error(tests, expected):
    assert is_improving(tests) == expected


def test_rewards_stall_unless_they_rise_beyond_their_noise_and_stay():
    noise = np.random.default_rng(0).normal(size=800)
    courses = [0, 0, 0, 0], [0, 1, 1, 1], [0, 3, 3, 1]
    assert [describe_stall(noise + np.repeat(means, 200)) for means in courses] == [
        "have not risen",
        None,
        "have fallen",
    ]


@pytest.mark.parametrize("steps", [700, 1300])
def test_rewards_that_rose_within_the_first_steps_have_not_stalled(steps):
    """As on the water heater, whose remaining cost is mostly that of a demand which no model predicts."""
    noise = np.random.default_rng(0).normal(0, 0.1, steps)
    assert describe_stall(noise - np.where(np.arange(steps) < 64, 0.53, 0.07)) is None


class Unpredictable(gymnasium.Env):
    """Its sensor and its rewards are noise. Its constructor draws a number, and notes it."""

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Box(-1, 1, (1,))
    drawn = ()

    def __init__(self):
        Unpredictable.drawn += (random.random(),)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.left = 20
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.left -= 1
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), self.np_random.normal(), False, not self.left, {}


class Events(gala_mpi.Callback):
    def __init__(self):
        self.seen = []

    def on_start(self, state):
        self.seen.append(f"start {state.config.learner.algorithm}")

    def on_end(self, state):
        self.seen.append(f"end {state.config.learner.algorithm}")

    def close(self):
        self.seen.append("close")


class KeptCandidate(gala_mpi.Callback):
    """Requires a best checkpoint of the model-based learner at SAC's first update."""

    seen = False

    def on_update(self, state):
        if state.config.learner.algorithm == "sac" and not self.seen:
            self.seen = True
            run = Path("plain")
            assert [facts.algorithm for _, facts in list_best(run, list_members(run))] == ["model-based"]


def hand_over():
    """Run on each rank: a hand-over, a resume, one after a kill before SAC's first checkpoint, and other spaces."""
    from mpi4py.MPI import COMM_WORLD

    events = Events()
    given = {"env": "test_auto:Unpredictable", "algorithm": "auto", "replay_ratio": 0.1, "budget": "per-rank"}
    own = {"acceptance_share": 0, "hidden": (8,), "disturb": True, "keep_checkpoints": 1000}
    result = gala_mpi.train(total_steps=1500, out="run", callbacks=events, **own, **given)
    assert events.seen == ["start model-based", "end sac", "close"]
    assert result.total_steps == 1500 and result.stopped is None
    assert len(Unpredictable.drawn) == 2 and len(set(Unpredictable.drawn)) == 1
    if COMM_WORLD.rank == 0:
        for copy in ("killed", "stopped"):
            shutil.copytree("run", copy, ignore=shutil.ignore_patterns("segment-1*", "best*"))
    for run in ("run", "killed"):
        assert gala_mpi.train(total_steps=1520, resume=run, **given).total_steps == 1520
    gala_mpi.train(
        total_steps=1500, out="plain", acceptance_share=0, eval_every=1400, callbacks=KeptCandidate(), **given
    )
    warm = gala_mpi.train(total_steps=8, init_from="stopped", out="warm", **given).config
    assert warm.learner.algorithm == "model-based" and warm.run.hands_over
    gala_mpi.train("CartPole-v1", algorithm="auto", total_steps=128, acceptance_share=0, out="discrete")


@pytest.mark.slow
@pytest.mark.extended
def test_sac_goes_on_from_a_failing_model_on_all_ranks_and_the_run_stays_usable(one_mpi, tmp_path):
    program = f"import sys; sys.path.append({str(Path(__file__).parent)!r}); import test_auto; test_auto.hand_over()"
    done = one_mpi.run(2, "-c", program, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("auto: SAC goes on after") == 2 and "set aside" not in done.stdout
    assert "refilled from 1,500 stored transitions" in done.stdout
    assert "the spaces rule out model-based and sac" in done.stdout
    assert saved_config(tmp_path / "discrete").learner.algorithm == "ppo"

    run = tmp_path / "run"
    before, after = saved_config(run, segment=0), saved_config(run)
    assert (before.learner.algorithm, after.learner.algorithm) == ("model-based", "sac")
    assert after.environment == before.environment
    assert (after.policy.hidden, after.policy.activation, after.learner.replay_ratio) == ((8,), "relu", 0.1)

    # Without --disturb, the same observation gives the same action whatever came before it.
    for folder, has_memory in ((run, True), (tmp_path / "plain", False)):
        policy = gala_mpi.load_policy(folder)
        first, _, again = (policy.predict(np.float32([value]))[0].item() for value in (0.5, -0.5, 0.5))
        assert (first != again) == has_memory

    # The second has SAC's settings, but only the policy of the model-based learner.
    for folder in (run, tmp_path / "stopped"):
        assert len(gala_mpi.evaluate(folder, env="test_auto:Unpredictable", episodes=2).returns) == 2
        assert export.run(export.ExportOptions(folder, env="test_auto:Unpredictable", out=folder / "policy.c")) == 0
    assert analyse("report", run, "--out", tmp_path / "report.html").returncode == 0
