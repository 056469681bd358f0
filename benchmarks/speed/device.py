"""Frames a second, memory and energy of one GPU that several agents share, beside one agent with as many simulators.

    python benchmarks/speed/device.py --out device.json

Measures what the simulators alone do on all cores. Then runs gala-mpi on Pong with 1 to 16 agents of 16 simulators on
one GPU; one A2C agent with 32 to 256 simulators; and the agents again under NVIDIA's MPS, where there is one. `--groups
1 2` does each run with its simulators in one group and in two. `--profile` runs agents that wait for the device after
each part of an update, and so shows where its time goes.

Utilisation, memory and power are nvidia-smi's, four times a second. The figures are written anew after each run. Ends
with exit code 2 where torch can use no GPU. `--dry-run` tries all of it on a CPU, with CartPole, and so without the
figures of a GPU.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import h5py
import numpy as np
import torch
from harness.host import launcher, machine
from timed_run import read

from gala_mpi.envs.making import make_simulators
from gala_mpi.settings import EnvironmentConfig

QUERIED = ("utilization.gpu", "memory.used", "power.draw")
NAMED = ("utilisation_percent", "memory_mib", "power_w")
FRAMES_A_STEP = 4
MPS = "nvidia-cuda-mps-control"
# What a run may take beyond its time; 256 simulators need half of it to start.
LONGEST_START_S = 60
# A dry run ends after so many steps of each simulator, however slow the machine is.
DRY_STEPS, LONGEST_DRY_S = 400, 900


def look(gpu: str) -> list[float] | None:
    """Percent, MiB and W, as nvidia-smi tells them; None where it does not."""
    if shutil.which("nvidia-smi") is None:
        return None
    query = ["nvidia-smi", f"--id={gpu}", f"--query-gpu={','.join(QUERIED)}", "--format=csv,noheader,nounits"]
    said = subprocess.run(query, stdout=subprocess.PIPE, text=True, check=False).stdout
    try:
        return [float(word) for word in said.split(",")]
    except ValueError:
        return None


def train(ranks: int, simulators: int, gpu: str, args: argparse.Namespace, *more: str) -> dict[str, Any]:
    """One run, and what it took."""
    env, device = ("CartPole-v1", "cpu") if args.dry_run else (args.env, "cuda")
    length = ["--total-steps", "1_000_000_000", "--time-limit-s", str(args.seconds)]
    longest_s, tail_s = args.seconds + LONGEST_START_S, 1.0
    if args.dry_run:
        length = ["--total-steps", str(DRY_STEPS * ranks * simulators), "--budget", "per-rank"]
        longest_s, tail_s = LONGEST_DRY_S, 0.0
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        folder, output = Path(scratch) / "run", Path(scratch) / "output"
        command = ["timeout", "--foreground", "--kill-after=10", str(longest_s)]
        command += [launcher(), "-n", str(ranks), sys.executable, "-m", "gala_mpi", "--env", env, "--device", device]
        command += ["--preset", "gala-atari", "--delivery", args.delivery]
        # For each row the host waits for the device.
        command += ["--simulators", str(simulators), "--record-every", "5", *length, "--out", str(folder), *more]
        samples: list[tuple[float, list[float]]] = []
        with output.open("w") as file:
            process = subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT)
        try:
            while process.poll() is None:
                if any(folder.glob("rank-*.h5")) and (sample := look(gpu)) is not None:
                    samples.append((time.monotonic(), sample))
                time.sleep(0.25)
        finally:
            process.terminate()
        if process.returncode:
            return {"failed": f"exit code {process.returncode}", "said": output.read_text()[-2000:]}
        files = [folder / f"rank-{rank:05d}.h5" for rank in range(ranks)]
        try:
            found: dict[str, Any] = {"frames_per_s": FRAMES_A_STEP * sum(read(file, tail_s)[0] for file in files)}
        except SystemExit as error:
            return {"failed": str(error)}
        # Of the same part of the run as the speed. Its files are made as it begins to learn.
        begin_s, end_s = args.seconds / 4, args.seconds - 1
        if middle := [sample for at_s, sample in samples if begin_s < at_s - samples[0][0] < end_s]:
            found |= dict(zip(NAMED, map(statistics.mean, zip(*middle, strict=True)), strict=True))
            found["joules_per_million_frames"] = 1e6 * found["power_w"] / found["frames_per_s"]
        return found | {"update_ms": parts_of_update(files), "ways": ways(files)}


def ways(files: list[Path]) -> list[str]:
    """The ways that messages went between ranks: device, if they stayed on the GPU."""
    found: set[str] = set()
    for path in files:
        with h5py.File(path, "r", locking=False) as file:
            found |= set(json.loads(file.attrs["delivery"]).values())
    return sorted(found)


def parts_of_update(files: list[Path]) -> dict[str, float]:
    """Milliseconds that each part takes of an update: a mean over updates and ranks."""
    sums: dict[str, float] = {}
    for path in files:
        with h5py.File(path, "r", locking=False) as file:
            profile, updates = file["profile"][:], file["updates"]["update"][:]
        for name in profile.dtype.names:
            if name.endswith("_s") and name != "time_s":
                spent = float(profile[name][-1] - profile[name][0]) / max(int(updates[-1] - updates[0]), 1)
                sums[name.removesuffix("_s")] = sums.get(name.removesuffix("_s"), 0.0) + 1e3 * spent / len(files)
    return sums


@contextlib.contextmanager
def mps() -> Iterator[str]:
    """Have all that starts within it share the GPU by MPS; why that is not so, or nothing."""
    if shutil.which(MPS) is None:
        yield f"{MPS}: not found"
        return
    with tempfile.TemporaryDirectory(prefix="mps-", ignore_cleanup_errors=True) as folder:
        os.environ |= {"CUDA_MPS_PIPE_DIRECTORY": folder, "CUDA_MPS_LOG_DIRECTORY": folder}
        # Not by a pipe, whose end would be that of the daemon.
        said = Path(folder) / "said"
        try:
            with said.open("w") as file:
                started = subprocess.run([MPS, "-d"], stdout=file, stderr=subprocess.STDOUT, check=False)
            yield said.read_text().strip() or "does not start" if started.returncode else ""
        finally:
            with said.open("a") as file:
                subprocess.run(["timeout", "10", MPS], input=b"quit\n", stdout=file, stderr=file, check=False)
            del os.environ["CUDA_MPS_PIPE_DIRECTORY"], os.environ["CUDA_MPS_LOG_DIRECTORY"]


def shown(number: float | None, unit: str) -> str:
    """A figure for the table, or a dash."""
    return f"{'-' if number is None else f'{number:,.0f}'} {unit}".rjust(12)


def emulators_on_core(game: str, core: int, simulators: int = 16, seconds: float = 5) -> float:
    """Return the steps a second that one core's simulators take at random actions."""
    os.sched_setaffinity(0, {core})
    made = make_simulators(EnvironmentConfig(env=game, simulators=simulators), 1)
    generator = np.random.default_rng(0)
    steps = 0
    made.reset(0)
    begin = time.perf_counter()
    while time.perf_counter() - begin < seconds:
        made.step(generator.integers(made.actions.choices, size=(simulators, 1)))
        steps += simulators
    return steps / (time.perf_counter() - begin)


def emulators_on_all_cores(game: str) -> float:
    """Return the steps a second of simulators that run on all cores at once."""
    cores = os.sched_getaffinity(0)
    with multiprocessing.get_context("spawn").Pool(len(cores)) as pool:
        return sum(pool.starmap_async(emulators_on_core, [(game, core) for core in cores]).get(timeout=300))


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, nargs="*", default=[1, 2, 4, 8, 16], help="of 16 simulators each")
    parser.add_argument("--alone", type=int, nargs="*", default=[32, 64, 128, 256], help="simulators of one agent")
    parser.add_argument("--env", default="ALE/Pong-v5")
    parser.add_argument("--seconds", type=float, default=30, help="length of a run")
    parser.add_argument("--groups", type=int, nargs="+", default=[1], help="groups that simulators step in")
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--delivery", default="device", help="how messages go between agents, as in gala-mpi train")
    parser.add_argument("--no-emulators", action="store_true", help="do not measure the simulators alone")
    parser.add_argument("--no-mps", action="store_true", help="leave the runs under MPS out")
    parser.add_argument("--profile", action="store_true", help="wait for the device after each part of an update")
    parser.add_argument("--dry-run", action="store_true", help="on a CPU, to see whether all of it runs")
    parser.add_argument("--out", type=Path, help="write the raw figures to this JSON file")
    args = parser.parse_args()
    # MPS is ended in any case.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if not (torch.cuda.is_available() or args.dry_run):
        print("device.py: error: torch can use no GPU here", file=sys.stderr)
        sys.exit(2)
    name, gpu = "no GPU", "0"
    if not args.dry_run:
        name, gpu = torch.cuda.get_device_name(0), f"GPU-{torch.cuda.get_device_properties(0).uuid}"
        if torch.cuda.device_count() > 1:
            os.environ["CUDA_VISIBLE_DEVICES"] = gpu
    more = ("--profile",) if args.profile else ()
    results: list[dict[str, Any]] = []
    settings = {**vars(args), "out": None, "device": name, "cores": len(os.sched_getaffinity(0))}

    def write() -> None:
        if args.out:
            args.out.write_text(json.dumps({"settings": settings, "results": results}, indent=1) + "\n")

    if not args.no_emulators:
        game = "CartPole-v1" if args.dry_run else args.env
        settings["emulators_frames_per_s"] = FRAMES_A_STEP * emulators_on_all_cores(game)
        print(f"the simulators alone, on all cores: {settings['emulators_frames_per_s']:,.0f} frames/s")
        write()
    print(
        f"{name}, {machine()}\nagents  simulators  groups  MPS     frames/s   utilisation        memory         power",
        flush=True,
    )

    def measure(agents: int, simulators: int, groups: int, shared_by: str) -> None:
        found = train(agents, simulators, gpu, args, "--simulator-groups", str(groups), *more)
        shape = {"agents": agents, "simulators": simulators, "groups": groups, "mps": shared_by}
        results.append({**shape, **found})
        write()
        figures = (shown(found.get(key), unit) for key, unit in zip(NAMED, ("%", "MiB", "W"), strict=True))
        speed = found.get("failed") or f"{found['frames_per_s']:,.0f}"
        print(f"{agents:6}  {simulators:10}  {groups:6}  {shared_by:3}  {speed:>11}  {'  '.join(figures)}", flush=True)

    for _ in range(args.repeats):
        for agents, groups in itertools.product(args.agents, args.groups):
            measure(agents, 16, groups, "no")
        for alone, groups in itertools.product(args.alone, args.groups):
            measure(1, alone, groups, "no")
        if not args.no_mps:
            with mps() as refusal:
                for agents, groups in () if refusal else itertools.product(args.agents, args.groups):
                    # One shares the GPU with nobody.
                    if agents > 1:
                        measure(agents, 16, groups, "yes")
            if refusal:
                settings["no_mps_because"] = refusal
                write()
                print(f"not measured under MPS: {refusal}")


if __name__ == "__main__":
    main()
