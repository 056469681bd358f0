"""The time of each kernel in several builds, relative to the first, and whether they give the same bits.

    python benchmarks/speed/compilers.py CC=gcc-12 CC=gcc-11 CC=clang-16 CC=icx "CFLAGS=-O0 LDFLAGS=-Ofast"

A build is given by its variables, or as the file of a built module. All run in one process, in random order and on the
same arrays. A ratio is the median over the rounds of the ratio of processor times within a round.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from types import ModuleType

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.builds import INSTRUCTION_SETS, build, load
from harness.host import machine
from harness.kernel_cases import Call, arrays_in, cases, digests, run


def times_s(builds: list[list[Call]], rounds: int) -> list[list[float]]:
    """Seconds (rounds, builds) of one case."""
    # Where an array lies in the caches matters as much as the compiler does.
    builds = [
        [
            tuple(shared if arrays_in(shared) else own for shared, own in zip(first, call, strict=True))
            for first, call in zip(builds[0], calls, strict=True)
        ]
        for calls in builds
    ]
    saved = {id(array): (array, array.copy()) for array in arrays_in(builds[0])}
    found, rng = [[0.0] * len(builds) for _ in range(rounds)], np.random.default_rng(0)
    for row in found:
        for index in rng.permutation(len(builds)):
            for array, values in saved.values():
                array[:] = values
            run(builds[index])
            began_s = time.thread_time()
            run(builds[index])
            row[index] = time.thread_time() - began_s
    return found


def compare(modules: list[ModuleType], rounds: int) -> dict[str, object]:
    """Print and return the ratios of each case. A star marks bits that differ from the first build's."""
    hashes, calls = [digests(module, sac=True) for module in modules], [cases(module) for module in modules]
    found: dict[str, object] = {}
    for name in calls[0]:
        times = np.array(times_s([one[name] for one in calls], rounds))
        first_s, ratios = float(np.median(times[:, 0])), np.median(times / times[:, :1], axis=0).round(2).tolist()
        same = [one[name] == hashes[0][name] for one in hashes]
        cells = "".join(f"{ratio:7.2f}{' ' if equal else '*'}" for ratio, equal in zip(ratios, same, strict=True))
        print(f"{name:24}{first_s * 1e6:7.0f} us{cells}")
        found[name] = {"first_s": round(first_s, 7), "ratios": ratios, "same_bits": same}
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("builds", nargs="+")
    parser.add_argument("--instruction-sets", nargs="+", choices=INSTRUCTION_SETS, default=["avx2", "avx512"])
    parser.add_argument("--rounds", type=int, default=41)
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    found: dict[str, object] = {"machine": machine(), "builds": args.builds}
    with tempfile.TemporaryDirectory() as folder:
        paths = [build(one, Path(folder, str(n))) if "=" in one else Path(one) for n, one in enumerate(args.builds)]
        for wanted in args.instruction_sets:
            modules = [load(path, wanted) for path in paths]
            # Older releases have neither constant, and always take the widest set.
            used = getattr(modules[-1], "INSTRUCTION_SET", "widest")
            found["compilers"] = [getattr(module, "COMPILER", "unknown") for module in modules]
            if used not in found:
                print(used, found["compilers"])
                found[used] = compare(modules, args.rounds)
    if args.out:
        args.out.write_text(json.dumps(found) + "\n")


if __name__ == "__main__":
    main()
