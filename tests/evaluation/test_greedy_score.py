"""The greedy score, that of an exported policy, is the default; eval and the report say which they show."""

import json

import pytest
from commands import run_eval

from gala_analysis.report import baselines, verdicts
from gala_analysis.report.findings import find
from gala_analysis.report.page import page
from gala_analysis.runs import read_run

# Only the noise costs much: an untrained policy gets about 0 greedily, and about -3 by sampling.
CALM = """
import gymnasium, numpy as np
class Calm(gymnasium.Env):
    observation_space = action_space = gymnasium.spaces.Box(-1, 1, (1,))
    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.float32([self.np_random.random()]), {}
    def step(self, action):
        return np.float32([self.np_random.random()]), -float(action[0] ** 2), False, False, {}
"""
TRAINING = """
import json, gala_mpi
given = dict(max_episode_steps=10, simulators=2, batch_steps=64, total_steps=192, eval_every=64, eval_episodes=4)
runs = {
    "greedy": gala_mpi.train("calm:Calm", **given, stop_at_return=-0.5, out="greedy"),
    "sampled": gala_mpi.train("calm:Calm", **given, stop_at_return=-0.5, eval_greedy=False, out="sampled"),
    "whole": gala_mpi.train("calm:Calm", **given, out="whole"),
}
found = {name: [score.mean_return for score in one.evaluations] for name, one in runs.items()}
best = gala_mpi.evaluate("whole", "calm:Calm", policy="best", episodes=4).mean_return
print(json.dumps(found | {"best": best, "steps": [one.total_steps for one in runs.values()]}))
"""


@pytest.mark.extended
def test_the_greedy_score_decides_and_is_named(one_mpi, tmp_path, capsys, monkeypatch):
    (tmp_path / "calm.py").write_text(CALM)
    done = one_mpi.run(1, "-c", TRAINING, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found["steps"] == [64, 192, 192] and max(found["sampled"]) < -0.5 < found["greedy"][0]
    assert len(set(found["whole"])) == 3 and abs(found["best"] - max(found["whole"])) < 1e-9

    monkeypatch.syspath_prepend(tmp_path)
    for kind, flags, tone in (
        ("greedy", [], "good"),
        ("greedy", ["--greedy"], "good"),
        ("sampled", ["--no-greedy"], "bad"),
    ):
        args = [str(tmp_path / kind), "--env", "calm:Calm", "--baseline", "0.3", *flags]
        assert run_eval(args) == 0
        assert f"actions {kind}" in capsys.readouterr().out
        report = find(read_run(tmp_path / kind), kind)
        assert baselines.beats(report).tone == tone and f"{kind} actions" in baselines.beats(report).more
        assert f"{kind} actions" in verdicts.learned(report).more
        assert f"actions in evaluations</th><td>{kind}<" in page([report])
