"""What a run has learned, in one small JSON file: speed, and the mean return of the games that ended in each minute.

python benchmarks/speed/returns.py runs/pong --out returns.json
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import h5py
import numpy as np


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    args = parser.parse_args()
    episodes, steps, seconds = [], 0, 0.0
    files = sorted(args.run.glob("rank-*.h5"))
    for path in files:
        # Also of a run that was cut short.
        with h5py.File(path, "r", locking=False, swmr=True) as file:
            updates = file["updates"][:]
            episodes.append(file["episodes"][:])
        if len(updates):
            steps, seconds = steps + int(updates["agent_steps"][-1]), max(seconds, float(updates["time_s"][-1]))
    minutes = []
    if files:
        games = np.concatenate(episodes)
        for minute in np.unique(games["time_s"] // 60):
            returns = games["episode_return"][games["time_s"] // 60 == minute]
            minutes.append({"minute": int(minute), "games": len(returns), "mean_return": float(returns.mean())})
    found = {"ranks": len(files), "agent_steps": steps, "seconds": seconds, "minutes": minutes}
    args.out.write_text(json.dumps(found, indent=1) + "\n")
    print(json.dumps(found))


if __name__ == "__main__":
    main()
