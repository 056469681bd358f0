"""A run of stable-baselines3's A2C with the settings of its zoo, for `gather`. Started again, it goes on.

    python benchmarks/learning/evidence/peer.py FOLDER --env CartPole-v1 --seed 1 --total-steps 100000

At its end it writes GAMES into the folder: time_s, agent_steps and episode_return of each game, in order. Until then
it saves what it has learned now and then. Simulators begin anew when it goes on.
"""

from __future__ import annotations

import argparse
import io
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from zoo import make_a2c

from gala_mpi.files import write_file

GAMES, SAVED = "games.csv", "saved.pt"


def train(folder: Path, env: str, seed: int, total_steps: int, save_every_s: float) -> None:
    """Go on with the run in `folder` until it has `total_steps`."""
    import torch

    folder.mkdir(exist_ok=True)
    # The file is this script's own.
    saved: dict[str, Any] = torch.load(folder / SAVED, weights_only=False) if (folder / SAVED).exists() else {}
    steps, games = saved.get("steps", 0), saved.get("games", [])
    model = make_a2c(env, seed + steps)
    if saved:
        model.set_parameters(saved["parameters"])
        model.num_timesteps = steps
    saved_s = saved.get("time_s", 0.0)
    zero_s = time.monotonic() - saved_s

    def after_step(seen: dict[str, Any], _globals: object) -> bool:
        nonlocal saved_s
        time_s, steps = time.monotonic() - zero_s, model.num_timesteps
        games.extend((time_s, steps, float(info["episode"]["r"])) for info in seen["infos"] if "episode" in info)
        if time_s - saved_s >= save_every_s:
            state = {"time_s": time_s, "steps": steps, "games": games, "parameters": model.get_parameters()}
            torch.save(state, data := io.BytesIO())
            write_file(folder / SAVED, data.getvalue())
            saved_s = time_s
        return True

    model.learn(total_steps - steps, after_step, log_interval=10**9, reset_num_timesteps=False)
    lines = ["time_s,agent_steps,episode_return", *(",".join(map(str, game)) for game in games)]
    write_file(folder / GAMES, "\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--env", required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--total-steps", type=int, required=True)
    parser.add_argument("--save-every-s", type=float, default=120.0)
    train(**vars(parser.parse_args()))
