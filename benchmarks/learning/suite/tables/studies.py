"""The tables and figures that `gala-mpi study` makes of the runs that keep_runs.py has kept."""

from __future__ import annotations

import functools
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import geometric_mean, mean

from harness.launch import ROOT

from gala_analysis.learning_curves import curve
from gala_analysis.runs import read_run
from gala_mpi.runs.atari57 import references
from gala_mpi.runs.results import SCORE_FILE, read_score
from suite.results import RESULTS
from suite.tables.common import markdown
from suite.tables.games import atari_returns

STUDIES = ROOT / "benchmarks" / "learning" / "studies"
LONGEST_S = 600
# Returns after 10 M steps. CleanRL's are of training (benchmark/ppo_atari_envpool_xla_jax.md in vwxyzjn/cleanrl), and
# those of the RL Baselines3 Zoo are evaluated (benchmark.md in DLR-RM/rl-baselines3-zoo).
CLEANRL_PPO = {
    "BeamRider": 2478,
    "Breakout": 430,
    "Pong": 20.4,
    "Qbert": 17246,
    "Seaquest": 1240,
    "SpaceInvaders": 1189,
}
ZOO_A2C = {"BeamRider": 2890, "Breakout": 280, "Pong": 17.3, "Qbert": 3882, "Seaquest": 1721, "SpaceInvaders": 627}
LAST_GAMES = 100
PONG_LEVEL = 15


@dataclass(frozen=True)
class StudyResults:
    """A study's returns by game in Markdown, and its learning curves in SVG."""

    table: str
    curves: bytes


@functools.cache
def study_results(name: str) -> StudyResults:
    """Have the study write its results, in a copy of its kept runs. Raises ValueError."""
    with tempfile.TemporaryDirectory() as scratch:
        runs = shutil.copytree(RESULTS / name, Path(scratch, name))
        command = [sys.executable, "-m", "gala_mpi", "study", str(STUDIES / f"{name}.toml"), f"--out={runs}"]
        # Its exit code is not 0 while some runs are missing.
        done = subprocess.run(
            [*command, "--results", "--figures=svg"], capture_output=True, text=True, timeout=LONGEST_S, check=False
        )
        curves = runs / "results" / "curves-frames.svg"
        if not curves.exists():
            raise ValueError(f"the study {name} has no results: {done.stdout}{done.stderr}")
        tables = (runs / "results" / "compare.md").read_text("utf-8")
        return StudyResults(tables.partition("\n\n")[0], curves.read_bytes())


def _kept_runs(name: str, method: str, game: str) -> list[Path]:
    seeds = RESULTS / name / method / f"{game}NoFrameskip-v4".lower()
    return sorted(file.parent for file in seeds.glob(f"*/{SCORE_FILE.name}"))


def paper_race(game: str) -> list[str]:
    """Return the cells with each kept seed's score on a game, for the ring and for synchronous A2C."""
    cells = []
    for method in ("ring", "synchronous"):
        scores = filter(None, map(read_score, _kept_runs("atari-paper", method, game)))
        cells.append(f"{method}: {atari_returns(*(score.mean_return for score in scores))}")
    return cells


def _last_training_return(run: Path) -> float:
    return float(curve(read_run(run), LAST_GAMES)["mean_return"].iloc[-1])


@functools.cache
def default_returns() -> dict[str, list[float]]:
    """Return each seed's mean over its last games of training, for the games on which the default has run."""
    runs = {game: _kept_runs("atari-default", "default", game) for game in CLEANRL_PPO}
    return {game: [_last_training_return(run) for run in seeds] for game, seeds in runs.items() if seeds}


def _share_of_ppo(game: str) -> float:
    """Return the default's score above random play, as a share of that of CleanRL's PPO."""
    random = references()[game].random
    return (mean(default_returns()[game]) - random) / (CLEANRL_PPO[game] - random)


def mean_share_of_ppo() -> str:
    """Return the geometric mean of the default's shares, which is 0 if it has not beaten random play on some game."""
    shares = [_share_of_ppo(game) for game in default_returns()]
    return f"{geometric_mean(shares) if min(shares) > 0 else 0:.2f}"


def default_race(game: str) -> list[str]:
    """Return the cells with the default's last return of training on a game, and that of CleanRL's PPO."""
    return [atari_returns(*default_returns()[game]), f"CleanRL's PPO: {atari_returns(CLEANRL_PPO[game])}"]


def default_table() -> str:
    """Tabulate the default's last returns of training beside the published ones."""
    rows = [
        [
            game,
            atari_returns(*seeds),
            atari_returns(ZOO_A2C[game]),
            atari_returns(CLEANRL_PPO[game]),
            f"{_share_of_ppo(game):.2f}",
        ]
        for game, seeds in default_returns().items()
    ]
    return markdown(["Game", "Training", "Zoo's A2C", "CleanRL's PPO", "Share"], rows)


@functools.cache
def pong_rows() -> list[list[str]]:
    """Return each seed of the default on 32 ranks, the steps until its training return reached 15, and its score."""
    rows = []
    for run in _kept_runs("atari-32-ranks", "default", "Pong"):
        returns = curve(read_run(run), LAST_GAMES)
        above = returns["agent_steps"][returns["decisive"] & (returns["mean_return"] >= PONG_LEVEL)]
        steps = f"{above.min():,}" if len(above) else "not reached"
        score = read_score(run)
        rows.append([run.name.removeprefix("seed-"), steps, atari_returns(score.mean_return if score else None)])
    return rows


def pong_table() -> str:
    """Tabulate `pong_rows`."""
    return markdown(["Seed", f"Steps to a return of {PONG_LEVEL}", "Score"], pong_rows())
