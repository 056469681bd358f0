"""The default settings on Atari games, beside the published returns of stable-baselines3's A2C and PPO.

    python benchmarks/learning/atari.py --ranks 8
    python benchmarks/learning/atari.py --ranks 32 --games Pong --seeds 1 --total-steps 10_000_000

Ctrl-C checkpoints the run under way, and the same command goes on from there. Each finished run appends a row to --out,
and is not run again. Without --ranks it only prints the tables.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.host import launcher, machine
from harness.launch import ROOT, for_any_launcher

from gala_analysis.learning_curves import total
from gala_analysis.runs import read_run
from gala_mpi import __version__
from gala_mpi.diagnostics.status import status_of
from gala_mpi.errors import UsageError
from gala_mpi.exit_codes import EXIT_CONFIG, EXIT_DIVERGED, EXIT_LOST, EXIT_OK, EXIT_STOPPED

Row = dict[str, Any]
EPISODES = 100
# A row has the return after each of so many equal parts of the budget.
PARTS = 20
PUBLISHED_STEPS = 4_000_000
# A2C and PPO, from the monitor files in DLR-RM/rl-trained-agents.
PUBLISHED = {
    "Breakout": (18, 166),
    "Qbert": (1344, 4281),
    "SpaceInvaders": (356, 657),
    "Seaquest": (813, 879),
    "BeamRider": (834, 1810),
}


def read_rows(path: Path) -> list[Row]:
    """The finished runs. Raises ValueError."""
    rows = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    if not all(isinstance(row, dict) and "returns" in row for row in rows):
        raise ValueError("it has other rows than those of this script")
    return rows


def train(run: Row, folder: Path) -> int:
    """Start the run, or resume it; returns the launcher's exit code. A signal makes it checkpoint and end."""
    settings = ["--env", f"ALE/{run['game']}-v5", "--total-steps", str(run["total_steps"]), "--seed", str(run["seed"])]
    place = ["--resume" if folder.exists() else "--out", str(folder)]
    # -P: a checkout in the working directory must not hide the installed package.
    command = [launcher(), "-n", str(run["ranks"]), sys.executable, "-P", "-m", "gala_mpi", "train", *settings, *place]
    variables = for_any_launcher()
    # In a session of its own: Open MPI's launcher would kill the ranks at Ctrl-C, but passes SIGUSR1 on.
    with subprocess.Popen(
        command, env=variables, stdin=subprocess.DEVNULL, stdout=sys.stderr, start_new_session=True
    ) as job:
        stops = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        before = [signal.signal(number, lambda *_: job.send_signal(signal.SIGUSR1)) for number in stops]
        code = job.wait()
    for number, handler in zip(stops, before, strict=True):
        signal.signal(number, handler)
    return code


def finished(folder: Path, total_steps: int) -> int | None:
    """The run's own exit code if it has spent its budget. A launcher may return 0 after a signal too."""
    try:
        status = status_of(folder)
    except UsageError:
        return None
    return status.code if status.code in (EXIT_OK, EXIT_LOST, EXIT_DIVERGED) and status.steps >= total_steps else None


def outcome(folder: Path, total_steps: int) -> Row:
    """The mean return of the last episodes after each part of the budget; None before the first one has ended."""
    run = read_run(folder)
    episodes = run.table("episodes", ["time_s", "update", "episode_return"]).sort_values("time_s", kind="stable")
    steps = total(run, "agent_steps", episodes["time_s"].to_numpy(float))
    ended = [episodes["episode_return"][steps <= total_steps * part / PARTS] for part in range(1, PARTS + 1)]
    returns = [round(float(some[-EPISODES:].mean()), 1) if len(some) else None for some in ended]
    return {"returns": returns, "starts": len(run.segments), "version": __version__, "machine": machine()}


def tables(rows: Sequence[Row]) -> Iterator[str]:
    """Markdown with every seed's final return, one table for each number of ranks and budget."""
    for ranks, steps in sorted({(row["ranks"], row["total_steps"]) for row in rows}):
        own = [row for row in rows if (row["ranks"], row["total_steps"]) == (ranks, steps)]
        beside = PUBLISHED if steps == PUBLISHED_STEPS else {}
        lines = [
            ["Game", f"{ranks} ranks, {steps / 1e6:g} M steps", *["Published A2C", "Published PPO"] * bool(beside)]
        ]
        lines.append(["---"] * len(lines[0]))
        for game in dict.fromkeys([*beside, *(row["game"] for row in own)]):
            last = [row["returns"][-1] for row in sorted(own, key=lambda row: row["seed"]) if row["game"] == game]
            seeds = "; ".join("no episode" if value is None else _shown(value) for value in last)
            published = [f"{value:,}" for value in beside[game]] if game in beside else ["", ""] * bool(beside)
            lines.append([game, seeds or "not run", *published])
        yield "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _shown(value: float) -> str:
    return f"{value:,.{int(abs(value) < 100)}f}"


def main() -> int:
    """Make the runs that are missing, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int)
    parser.add_argument("--games", nargs="+", default=list(PUBLISHED))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--total-steps", type=int, default=PUBLISHED_STEPS)
    parser.add_argument("--out", type=Path, default=ROOT / "runs" / "atari.jsonl")
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "atari", help="keeps the runs")
    args = parser.parse_args()
    try:
        rows = read_rows(args.out)
    except (OSError, ValueError) as error:
        print(f"cannot read {args.out} ({error}); give another --out", file=sys.stderr)
        return EXIT_CONFIG
    for seed, game in product(args.seeds, args.games) if args.ranks else ():
        run = {"game": game, "ranks": args.ranks, "total_steps": args.total_steps, "seed": seed}
        if any(run.items() <= row.items() for row in rows):
            continue
        folder = args.folder / "-".join(map(str, run.values()))
        launched = train(run, folder) if finished(folder, args.total_steps) is None else EXIT_OK
        if (code := finished(folder, args.total_steps)) is None:
            return launched if launched > 0 else EXIT_STOPPED
        rows.append(run | outcome(folder, args.total_steps) | {"exit_code": code})
        args.out.parent.mkdir(parents=True, exist_ok=True)
        with args.out.open("a") as file:
            file.write(json.dumps(rows[-1]) + "\n")
    print("\n\n".join(tables(rows)) or f"{args.out} has no results; give --ranks")
    return 0


if __name__ == "__main__":
    sys.exit(main())
