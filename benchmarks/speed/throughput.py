"""Agent steps a second of training, all cores together, beside other programs and the machine's limit.

    pip install -c constraints.txt -e '.[minatar,peers]'
    python benchmarks/speed/throughput.py --out throughput.json
    python benchmarks/speed/throughput.py --algorithm ppo --games ALE/Pong-v5 MinAtar/Breakout-v1
    python benchmarks/speed/throughput.py --games ALE/Pong-v5 --peers stable-baselines3 plain-torch

For each game, in turn (A B A B): gala-mpi with one rank a core, and each peer with all cores and its own environment,
of the same game, with as many simulators in all, the same network, the same rollout length, epochs and minibatches, and
the same optimiser. Each run's first seconds are left out. The peers' programs are in peers/.

Before each game's runs the limit is measured, on all cores at once: the emulator alone, at random actions, and the peak
of torch's matrix product, in the precision of the run. With them a step takes at least

    1 / (steps a second of the emulator) + (floating-point operations of a step) / (peak)

on a core; a step's operations are those of its forward and backward passes and of its share of the bootstrap value, as
torch counts them. What both would do at the same time is not taken off: one core does one thing at a time.
`--precisions float32 bfloat16` runs both, which is of use where the processor has products of bfloat16.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import operator
import os
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import h5py
from harness.host import launcher, machine
from peers.protocol import UPDATED

ROOT = Path(__file__).resolve().parents[2]
GAMES = ("ALE/Pong-v5", "ALE/Breakout-v5", "ALE/SpaceInvaders-v5")
ATARI = "ALE/"
# Of a run, at its beginning: workers start, memory and caches fill.
WARM_UP_S = 5.0
# A run may take so much longer than it trains.
START_S = 300


@dataclass(frozen=True)
class Algorithm:
    """What both programs do with a rollout of so many steps. A2C takes one step with all of it."""

    rollout: int
    epochs: int
    minibatches: int
    ours: str


ALGORITHMS = {
    "a2c": Algorithm(5, 1, 1, "--preset gala-atari"),
    "ppo": Algorithm(128, 4, 4, "--preset atari-ppo"),
}


@dataclass(frozen=True)
class Peer:
    """A program of peers/, and the values of options that it is restricted to."""

    program: str
    only: tuple[tuple[str, str], ...] = ()
    atari_only: bool = True


PEERS = {
    "stable-baselines3": Peer("stable_baselines.py", atari_only=False),
    "plain-torch": Peer("plain_a2c.py", only=(("algorithm", "a2c"),)),
}


def speed(times: list[float], steps: list[int]) -> float:
    """Steps a second after the warm-up; `times` are seconds since the run began."""
    inside = [index for index, seconds in enumerate(times) if seconds > WARM_UP_S]
    if len(inside) < 2:
        sys.exit(f"--seconds: is too short for two updates after the first {WARM_UP_S:g} s; expected more")
    first, last = inside[0], inside[-1]
    return (steps[last] - steps[first]) / (times[last] - times[first])


def ours(game: str, precision: str, args: argparse.Namespace) -> float:
    """One run of gala-mpi."""
    algorithm = ALGORITHMS[args.algorithm]
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) / "run"
        command = [launcher(), "-n", str(args.ranks), sys.executable, "-m", "gala_mpi", "train", "--env", game]
        command += ["--simulators", str(args.simulators), "--device", "cpu", "--precision", precision]
        command += [*algorithm.ours.split(), "--rollout-steps", str(algorithm.rollout), "--network", args.network]
        command += ["--total-steps", "1_000_000_000"]
        command += ["--time-limit-s", str(args.seconds), "--record-every", "1", "--out", str(folder)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=args.seconds + START_S)
        total = 0.0
        for rank in range(args.ranks):
            with h5py.File(folder / f"rank-{rank:05d}.h5", "r") as file:
                # The end of the time may have cut the last update short.
                rows = file["updates"][:-1]
            total += speed(rows["time_s"].tolist(), rows["agent_steps"].tolist())
        return total


def theirs(name: str, game: str, args: argparse.Namespace) -> float:
    """One run of a peer, in processes of its own. It ends with the first update that comes after the run's time."""
    algorithm, simulators = ALGORITHMS[args.algorithm], args.ranks * args.simulators
    command = [sys.executable, str(ROOT / "benchmarks" / "speed" / "peers" / PEERS[name].program), f"--game={game}"]
    command += [f"--simulators={simulators}", f"--network={args.network}", f"--algorithm={args.algorithm}"]
    command += [f"--{setting}={getattr(algorithm, setting)}" for setting in ("rollout", "epochs", "minibatches")]
    command += ["--processes"] * args.peer_processes
    times = updates_of(command, args.seconds)
    return speed(times, [update * simulators * algorithm.rollout for update in range(len(times))])


def updates_of(command: list[str], seconds: float) -> list[float]:
    """When each update of a program ends, in seconds since the first one; the program is ended after `seconds`."""
    times, said = [], collections.deque(maxlen=30)
    how = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    how["env"] = {**os.environ, "PYTHONUNBUFFERED": "1"}
    # Peers write logs where they stand, and start processes of their own.
    with (
        tempfile.TemporaryDirectory() as scratch,
        subprocess.Popen(command, cwd=scratch, start_new_session=True, **how) as process,
    ):
        deadline = threading.Timer(seconds + START_S, os.killpg, (process.pid, signal.SIGKILL))
        deadline.start()
        try:
            for line in process.stdout:
                said.append(line)
                if line.startswith(UPDATED):
                    times.append(time.perf_counter())
                    if times[-1] - times[0] > seconds:
                        return [one - times[0] for one in times]
        finally:
            deadline.cancel()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    sys.exit(f"{''.join(said)}{shlex.join(command)}: ended or hung after {len(times)} updates")


def run_emulator(game: str, simulators: int, seconds: float) -> float:
    """Steps a second of this core's simulators at random actions."""
    import numpy as np

    from gala_mpi.envs.making import make_simulators
    from gala_mpi.settings import EnvironmentConfig

    made = make_simulators(EnvironmentConfig(env=game, simulators=simulators), 1)
    rng, steps = np.random.default_rng(0), 0
    made.reset(0)
    begin = time.perf_counter()
    while time.perf_counter() - begin < seconds:
        made.step(rng.integers(made.actions.choices, size=(simulators, 1)))
        steps += simulators
    return steps / (time.perf_counter() - begin)


def run_product(precision: str, seconds: float) -> float:
    """Floating-point operations a second of torch's matrix product on this core."""
    import torch

    torch.set_num_threads(1)
    side = 1024
    a, b, out = torch.rand(3, side, side).to(getattr(torch, precision))
    torch.mm(a, b, out=out)
    products, begin = 0, time.perf_counter()
    while time.perf_counter() - begin < seconds:
        torch.mm(a, b, out=out)
        products += 1
    return 2 * side**3 * products / (time.perf_counter() - begin)


def operations(game: str, algorithm: Algorithm, network: str) -> float:
    """Floating-point operations of a step in training."""
    import torch
    from torch.utils.flop_counter import FlopCounterMode

    from gala_mpi.envs.making import make_simulators
    from gala_mpi.learning.policies.networks import make_policy
    from gala_mpi.settings import EnvironmentConfig, PolicyConfig

    made = make_simulators(EnvironmentConfig(env=game, simulators=1), 1)
    policy = make_policy(PolicyConfig(network=network), made.observations, made.actions, torch.Generator())
    frames = torch.as_tensor(made.reset(0))
    with FlopCounterMode(display=False) as forward, torch.no_grad():
        policy(frames)
    with FlopCounterMode(display=False) as both:
        logits, values = policy(frames)
        (logits.sum() + values.sum()).backward()
    # An update by one pass over the rollout has kept what the rollout's own passes computed.
    again = forward.get_total_flops() if algorithm.epochs > 1 else 0
    return algorithm.epochs * both.get_total_flops() + again + forward.get_total_flops() / algorithm.rollout


def on_all_cores(*worker: str) -> list[float]:
    """What a worker of this program measures on each core, all at the same time."""
    cores = sorted(os.sched_getaffinity(0))
    started = [
        subprocess.Popen(
            ["taskset", "-c", str(core), sys.executable, __file__, *worker], stdout=subprocess.PIPE, text=True
        )
        for core in cores
    ]
    found = []
    for process in started:
        said, _ = process.communicate(timeout=300)
        if process.returncode:
            sys.exit(f"{' '.join(worker)} ended with exit code {process.returncode}")
        found.append(float(said.splitlines()[-1]))
    return found


def limit(game: str, args: argparse.Namespace) -> dict[str, Any]:
    """The roofline of this machine for one game, with dense products: sparse convolutions may exceed it."""
    emulator = on_all_cores("--emulator", game, "--simulators", str(args.simulators))
    products = {precision: on_all_cores("--product", precision) for precision in args.precisions}
    work = operations(game, ALGORITHMS[args.algorithm], args.network)
    steps = {
        precision: sum(1 / (1 / alone + work / peak) for alone, peak in zip(emulator, product, strict=True))
        for precision, product in products.items()
    }
    return {
        "emulator_steps_per_s": emulator,
        "product_flop_per_s": products,
        "flop_per_step": work,
        "steps_per_s": steps,
    }


def measure(game: str, args: argparse.Namespace) -> dict[str, Any]:
    """All figures of one game; prints them. Ratios are by precision and peer, of runs of the same turn."""
    roof = limit(game, args)
    mine: dict[str, list[float]] = {precision: [] for precision in args.precisions}
    others: dict[str, list[float]] = {name: [] for name in args.peers}
    for _ in range(args.repeats):
        for precision, speeds in mine.items():
            speeds.append(ours(game, precision, args))
        for name, speeds in others.items():
            speeds.append(theirs(name, game, args))
    print(game, flush=True)
    ratios, shares = {}, {}
    for precision, speeds in mine.items():
        highest = roof["steps_per_s"][precision]
        shares[precision] = [own / highest for own in speeds]
        print(
            f"  gala-mpi, {precision}: {statistics.median(speeds):,.0f} steps/s, "
            f"{statistics.median(shares[precision]):.2f} of the limit of {highest:,.0f}"
        )
        ratios[precision] = {name: [*map(operator.truediv, speeds, other)] for name, other in others.items()}
        for name, ratio in ratios[precision].items():
            print(
                f"    {statistics.median(ratio):.2f} ({min(ratio):.2f} to {max(ratio):.2f}) times {name}, which makes "
                f"{statistics.median(others[name]):,.0f} steps/s",
                flush=True,
            )
    speeds_of_all = {**{f"gala-mpi, {name}": speeds for name, speeds in mine.items()}, **others}
    return {"limit": roof, "steps_per_s": speeds_of_all, "ratio": ratios, "share_of_limit": shares}


def objections(args: argparse.Namespace) -> Iterator[str]:
    """Why the command line cannot be used."""
    if args.seconds < 2 * WARM_UP_S:
        yield f"--seconds: {args.seconds:g} is too short; at least {2 * WARM_UP_S:g}"
    other_games = [game for game in args.games if not game.startswith(ATARI)]
    if other_games and args.network != "auto":
        yield f"--network: {args.network} cannot be used for {other_games[0]}; expected auto"
    for name in args.peers:
        peer = PEERS[name]
        for option, value in peer.only:
            if getattr(args, option) != value:
                yield f"--{option}: {getattr(args, option)} cannot be used with {name}; expected {value}"
        if other_games and peer.atari_only:
            yield f"--games: {other_games[0]} cannot be used with {name}; expected Atari games"


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--games", nargs="+", default=list(GAMES), help="of Atari or MinAtar")
    parser.add_argument("--algorithm", choices=ALGORITHMS, default="a2c")
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=["stable-baselines3"])
    parser.add_argument("--network", choices=("auto", "gala-cnn", "nature-cnn"), default="auto")
    parser.add_argument("--ranks", type=int, default=len(os.sched_getaffinity(0)), help="one a core is the default")
    parser.add_argument("--simulators", type=int, default=16, help="of a rank")
    parser.add_argument("--precisions", nargs="+", choices=("float32", "bfloat16"), default=["float32"])
    parser.add_argument("--seconds", type=float, default=40, help="length of a run")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument(
        "--peer-processes", type=int, choices=(0, 1), default=0, help="1: SubprocVecEnv in place of DummyVecEnv"
    )
    parser.add_argument("--out", type=Path, help="write the raw figures to this JSON file")
    for worker in ("--emulator", "--product"):
        parser.add_argument(worker, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.emulator:
        print(run_emulator(args.emulator, args.simulators, 5))
    elif args.product:
        print(run_product(args.product, 5))
    else:
        for objection in objections(args):
            parser.error(objection)
        results = {game: measure(game, args) for game in args.games}
        if args.out:
            settings = {**vars(args), "out": None, "machine": machine()}
            args.out.write_text(json.dumps({"settings": settings, "results": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
