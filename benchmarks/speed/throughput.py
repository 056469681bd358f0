"""Steps per CPU second on one core, in pairs of runs beside another program that does the same work.

    pip install -c constraints.txt -e '.[peers]' sb3-contrib
    python benchmarks/speed/throughput.py --task FOLDER/task.toml --out benchmarks/results/throughput.json
    python benchmarks/speed/throughput.py --rows lstm share

The two sides of a row take turns in one process (A B A B), and each run's warm-up is left out. A peer gets the
simulators, network, rollout, epochs and minibatches that gala-mpi has chosen. FOLDER is a copy of examples/water_heater
in which the FMU has been built.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.host import launcher, machine
from peers.protocol import Meter

import gala_mpi
from gala_mpi.settings import TrainConfig

LONGEST_S = 4 * 3600
# What a rank has by default when it is alone, and when it is one of 32.
LONE: dict[str, Any] = {"simulators": 16, "rollout_steps": 128, "exchange": "none"}
SHARE: dict[str, Any] = {"simulators": 1, "rollout_steps": 64}
Settings = dict[str, Any]
Side = Callable[[Meter], object]


class _Metered(gala_mpi.Callback):
    def __init__(self, meter: Meter) -> None:
        self._meter = meter

    def on_start(self, state: gala_mpi.TrainingState) -> None:
        self._meter.note(0)

    def on_update(self, state: gala_mpi.TrainingState) -> None:
        from mpi4py import MPI

        if not self._meter.note(state.agent_steps) and MPI.COMM_WORLD.rank == 0:
            state.stop("it has been measured")


class Runs:
    """Makes runs with the same `settings`, in new folders under `folder`. All ranks must call it alike."""

    def __init__(self, folder: Path, settings: Settings) -> None:
        self._folder = folder
        self._settings = settings
        self._count = 0

    @property
    def latest(self) -> Path:
        """The folder of the latest run."""
        return self._folder / str(self._count)

    @property
    def config(self) -> TrainConfig:
        """The settings that the latest run has chosen."""
        return gala_mpi.load_preset(str(self.latest / "config.toml"))

    def train(self, meter: Meter, **settings: Any) -> None:
        """Train until the meter of rank 0 has enough. Collective."""
        self._count += 1
        gala_mpi.train(out=self.latest, device="cpu", callbacks=[_Metered(meter)], **self._settings, **settings)


def beside_stable_baselines(runs: Runs) -> tuple[Side, Side]:
    """Pair training with that of stable-baselines3, or of sb3-contrib for a core."""
    from peers import stable_baselines

    return runs.train, lambda meter: stable_baselines.train(runs.config, meter)


def beside_plain_torch(runs: Runs) -> tuple[Side, Side]:
    """Pair A2C on Atari with a plain loop."""
    from peers import plain_a2c

    return runs.train, lambda meter: plain_a2c.train(runs.config, meter)


def beside_lone_rank(runs: Runs) -> tuple[Side, Side]:
    """Pair a gossiping rank that has its share of a large job with one that has the whole batch."""
    return partial(runs.train, **SHARE), partial(runs.train, **LONE)


def predicting(runs: Runs) -> tuple[Side, Side]:
    """Pair `predict` on one observation with that of stable-baselines3."""
    from peers import stable_baselines

    from gala_mpi.envs.making import make_one

    runs.train(Meter(0))
    observation = make_one(runs.config.environment).reset(seed=0)[0]
    ours = partial(gala_mpi.load_policy(runs.latest).predict, observation)
    theirs = partial(stable_baselines.make_model(runs.config).predict, observation, deterministic=True)
    return lambda meter: meter.repeat(ours), lambda meter: meter.repeat(theirs)


def evaluating(episodes: int, runs: Runs) -> tuple[Side, Side]:
    """Pair whole calls of `evaluate` with as many steps of the environment alone, at a constant action."""
    from workloads import Vector

    runs.train(Meter(0))
    ours = partial(gala_mpi.evaluate, gala_mpi.load_policy(runs.latest), env=Vector, episodes=episodes)
    env = Vector()
    action = env.action_space.sample()

    def run_bare_episode() -> None:
        env.reset()
        for _ in range(env.episode_steps):
            env.step(action)

    steps = env.episode_steps
    return lambda meter: meter.repeat(ours, episodes * steps), lambda meter: meter.repeat(run_bare_episode, steps)


@dataclass(frozen=True)
class Row:
    """A comparison: its `title`, the `other` side's name, the settings of gala-mpi, and what makes the two sides."""

    title: str
    settings: Settings = field(default_factory=dict)
    other: str = "stable-baselines3"
    pair: Callable[[Runs], tuple[Side, Side]] = beside_stable_baselines
    ranks: int = 1


VECTOR: Settings = {"env": "workloads:Vector"}
CUSTOM: Settings = VECTOR | {"network": "workloads:network"}
IMAGE: Settings = {"env": "workloads:Drawn", "network": "nature-cnn", "batch_steps": 512}
PONG: Settings = {"env": "ALE/Pong-v5", "preset": "gala-atari"}
ROWS = {
    "vector": Row("PPO, 16 inputs", VECTOR),
    "dict": Row("PPO, a `Dict` of four parts", {"env": "workloads:Parts"}),
    "task": Row("PPO, the water heater's FMU"),
    "wide": Row("PPO, 2,000 inputs", {"env": "workloads:Wide"}),
    "custom": Row("PPO, a custom `--network`", CUSTOM),
    "lstm": Row("PPO, `--core lstm`", VECTOR | {"core": "lstm"}, "sb3-contrib"),
    "drawn": Row("PPO, a drawn image of 64 x 64", IMAGE),
    "noisy": Row("PPO, that image with noise in every pixel", IMAGE | {"env": "workloads:Noisy"}),
    "pong": Row("A2C, Pong", PONG),
    "pong-plain": Row("A2C, Pong", PONG, "a plain PyTorch loop", beside_plain_torch),
    "pong-ppo": Row("PPO, Pong", PONG | {"preset": "atari-ppo", "rollout_steps": 32}),
    "share": Row("PPO, 16 inputs, a rank's share of 32", VECTOR, "a lone rank", beside_lone_rank, 2),
    "share-custom": Row("PPO, a custom network, a rank's share of 32", CUSTOM, "a lone rank", beside_lone_rank, 2),
    "predict": Row("`predict`, 16 inputs", VECTOR, pair=predicting),
    "predict-image": Row("`predict`, an image", IMAGE, pair=predicting),
    "evaluate": Row("`evaluate`, 30 episodes", VECTOR, "the environment alone", partial(evaluating, 30)),
    "evaluate-long": Row("`evaluate`, 500 episodes", VECTOR, "the environment alone", partial(evaluating, 500)),
}


def measure(args: argparse.Namespace) -> None:
    """Take the pairs of all rows in this process, and have rank 0 write each row's to a file. Collective."""
    import torch
    from mpi4py import MPI

    rank = MPI.COMM_WORLD.rank
    cores = sorted(os.sched_getaffinity(0))
    # With one core a rank starts no workers, whose time would not be counted.
    os.sched_setaffinity(0, [cores[rank % len(cores)]])
    task = str(args.task.absolute())
    # A peer's simulators write their files where they stand.
    os.chdir(args.folder)
    for name in args.rows:
        torch.set_num_threads(1)
        row = ROWS[name]
        sides = row.pair(Runs(args.folder / name, row.settings or {"env": task, "algorithm": "ppo"}))
        pairs = []
        for _ in range(args.pairs):
            meters = [Meter(args.seconds) for _ in sides]
            for side, meter in zip(sides, meters, strict=True):
                side(meter)
            pairs.append(meters)
        if rank == 0:
            rates = [{"ours": round(ours.rate, 1), "other": round(other.rate, 1)} for ours, other in pairs]
            (args.folder / f"{name}.json").write_text(json.dumps(rates))


def launch(names: list[str], ranks: int, args: argparse.Namespace) -> dict[str, Any]:
    """Measure some rows in one job, and return their results. Exits if the job fails."""
    with tempfile.TemporaryDirectory() as folder:
        command = [launcher(), "-n", str(ranks), sys.executable, __file__, "--folder", folder, "--rows", *names]
        command += [f"--pairs={args.pairs}", f"--seconds={args.seconds}", f"--task={args.task}"]
        job = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=LONGEST_S)
        if job.returncode:
            sys.exit(job.stderr)
        about = {"machine": machine(), "seconds": args.seconds}
        return {name: about | {"pairs": json.loads(Path(folder, f"{name}.json").read_text())} for name in names}


def table(results: dict[str, Any]) -> str:
    """Tabulate the median of gala-mpi's speed, and the median and range of its ratios to the other side's."""
    lines = [["Work", "Steps per CPU second", "Compared with", "Ratio (range)"], ["---"] * 4]
    for name in filter(results.__contains__, ROWS):
        pairs = results[name]["pairs"]
        speed = statistics.median(pair["ours"] for pair in pairs)
        ratios = [pair["ours"] / pair["other"] for pair in pairs]
        ratio = f"**{statistics.median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})"
        lines.append([ROWS[name].title, f"{speed:,.0f}", ROWS[name].other, ratio])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, help="by default all, and `task` only with --task")
    parser.add_argument("--task", type=Path, help="the water heater's task file")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="the least CPU time that a run is measured for")
    parser.add_argument("--out", type=Path, help="JSON file; results of other rows in it are kept")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.folder:
        measure(args)
        return
    rows = args.rows or [name for name in ROWS if args.task or name != "task"]
    if "task" in rows and not args.task:
        parser.error("the row `task` needs --task")
    if args.pairs < 1:
        parser.error("--pairs must be at least 1")
    results = json.loads(args.out.read_text()) if args.out and args.out.exists() else {}
    for ranks in sorted({ROWS[name].ranks for name in rows}):
        results |= launch([name for name in rows if ROWS[name].ranks == ranks], ranks, args)
        if args.out:
            args.out.write_text(json.dumps(results, indent=1) + "\n")
    print(table(results))


if __name__ == "__main__":
    main()
