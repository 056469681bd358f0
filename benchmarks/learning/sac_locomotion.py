"""The default SAC on one rank after 50,000 steps, as papers report it: the greedy return over 10 episodes.

python benchmarks/learning/sac_locomotion.py HalfCheetah-v5 Hopper-v5 Walker2d-v5
"""

from __future__ import annotations

import argparse
import json
import tempfile
from itertools import product

import gala_mpi

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("envs", nargs="+")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    for seed, env in product(args.seeds, args.envs):
        with tempfile.TemporaryDirectory() as out:
            gala_mpi.train(env, algorithm="sac", total_steps=50_000, seed=seed, out=out, verbose=False)
            found = gala_mpi.evaluate(out, greedy=True, episodes=10).mean_return
        print(json.dumps({"env": env, "seed": seed, "mean_return": round(found)}), flush=True)
