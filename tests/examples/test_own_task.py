"""The page on a task of one's own: its files and commands, as they stand there, from training to another program."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from pathlib import Path

import gymnasium
import imageio_ffmpeg
import numpy as np
import pytest
from conftest import ROOT, Mpi
from gymnasium.envs import registration

import gala_mpi

# The example with which the page begins.
PAGE = (ROOT / "docs" / "environments.md").read_text("utf-8").partition("## Choosing an environment")[0]
# In place of the page's: four updates, by which the policy does not yet play well, but does not stand still either.
STEPS = "8192"
GAME = 50
# The program of docs/export.md, with the row of observations that the page's export asks for.
PLAY = """
import gymnasium
import onnxruntime

import reach  # registers the environment

policy = onnxruntime.InferenceSession("reach.onnx")
env = gymnasium.make("Reach-v0")
observation, _ = env.reset(seed=1)
total, over = 0.0, False
while not over:
    row = gymnasium.spaces.flatten(env.observation_space, observation).astype("float32")
    (actions,) = policy.run(["actions"], {"observations": row[None]})
    observation, reward, terminated, truncated, _ = env.step(actions[0])
    total, over = total + reward, terminated or truncated
print(f"return {total:g}")
"""


@pytest.mark.slow
def test_the_page_leads_from_a_file_to_a_film_and_an_exported_policy(
    one_mpi: Mpi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (task,) = re.findall(r"^```python\n(.*?)^```$", PAGE, flags=re.M | re.S)
    assert len(task.splitlines()) <= 40
    (tmp_path / "reach.py").write_text(task)
    said = {}
    for ranks, command, options in re.findall(r"^    (?:mpirun -n (\d+) )?gala-mpi (\w+) (.*)$", PAGE, flags=re.M):
        words = re.sub(r"(?<=--total-steps )\S+", STEPS, options).split()
        done = one_mpi.run(int(ranks or 1), "-m", "gala_mpi", command, *words, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        said[command] = done.stdout
    assert list(said) == ["train", "eval", "export"]
    assert "a row of observations: observation['ball'] (2), observation['flag'] (2)" in said["export"]
    # The ball is 2.8 from the flag at most.
    (mean,) = re.findall(r"^mean of 2 ranks +(\S+)", said["eval"], flags=re.M)
    assert -2.9 * GAME < float(mean) < 0
    assert imageio_ffmpeg.count_frames_and_secs(str(tmp_path / "reach.mp4"))[0] == GAME

    without = "import sys; sys.modules['gala_mpi'] = None; sys.modules['torch'] = None\n"
    done = subprocess.run(
        [sys.executable, "-c", without + PLAY], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0 and not done.stderr, done.stderr
    monkeypatch.setattr(registration, "registry", {})
    runpy.run_path(str(tmp_path / "reach.py"))
    own, still = (return_of(tmp_path / "runs" / "reach", scale) for scale in (1, 0))
    found = float(done.stdout.removeprefix("return "))
    assert found == pytest.approx(own, rel=1e-5)
    assert found != pytest.approx(still, rel=1e-3), "its actions make no difference: it has to learn longer"


def return_of(run: Path, scale: float) -> float:
    """That of the run's policy in the game of `play.py`, by `scale` times its likeliest actions."""
    env = gymnasium.make("Reach-v0")
    policy = gala_mpi.load_policy(run)
    observation, _ = env.reset(seed=1)
    total, over = 0.0, False
    while not over:
        action, _ = policy.predict(observation, deterministic=True)
        observation, reward, terminated, truncated, _ = env.step(np.float32(scale) * action)
        total, over = total + float(reward), terminated or truncated
    return total
