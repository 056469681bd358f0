"""The time of a call of an exported 64 x 64 policy, built by `cc -O2`, in turns with `predict`.

python benchmarks/speed/exported_c.py
"""

from __future__ import annotations

import ctypes
import json
import subprocess
import tempfile
import time
import timeit
from pathlib import Path

import numpy as np

import gala_mpi
from gala_mpi.commands.export import command
from gala_mpi.commands.export.program import EXAMPLES

CALLS, ROUNDS = 500, 9


def measure(algorithm: str, folder: Path) -> dict[str, object]:
    """Medians of processor time. The self-test makes several calls, so that little of the time is Python's."""
    gala_mpi.train("HalfCheetah-v5", algorithm=algorithm, total_steps=500, out=folder, verbose=False)
    command.report([str(folder), "--out", str(folder / "p.c")])
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "p.c", "-lm", "-o", "p.so"], cwd=folder, check=True, timeout=300)
    self_test, policy = ctypes.CDLL(str(folder / "p.so")).policy_self_test, gala_mpi.load_policy(folder)
    assert self_test() == 0
    seen = policy.observation_space.sample()
    timers = [timeit.Timer(call, timer=time.process_time) for call in (self_test, lambda: policy.predict(seen))]
    ours, python = (np.array([[one.timeit(CALLS) for one in timers] for _ in range(ROUNDS)]) / [EXAMPLES, 1]).T
    return {
        "algorithm": algorithm,
        "us": round(1e6 * np.median(ours) / CALLS, 1),
        "ratio": round(np.median(python / ours)),
    }


if __name__ == "__main__":
    for name in ("ppo", "sac"):
        with tempfile.TemporaryDirectory() as scratch:
            print(json.dumps(measure(name, Path(scratch))))
