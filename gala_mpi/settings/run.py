"""The section [run]: settings of the run as a whole."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gala_mpi.errors import ConfigError, at_home
from gala_mpi.settings.marks import Repeated
from gala_mpi.settings.ranges import above_zero, at_least


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """Budget, seed and device."""

    preset: str | None = None
    """Settings to start from: a built-in preset (ppo, a2c, sac, model-based, classic-ppo, atari, gala-atari, atari-ppo,
    minatar, minatar-long, cartpole, cartpole-ppo, acrobot, pendulum, lunarlander, bipedalwalker, halfcheetah, hopper,
    walker2d), or the path of your own TOML file, whose settings act as flags. Without a built-in one, each algorithm
    gets the preset of its name. On Atari and MinAtar, PPO gets atari-ppo and minatar-long, and A2C gets atari, or
    gala-atari with a core, impala, a wrapper or a custom network."""
    resume: Path | None = None
    """Folder of a run to continue. It keeps its settings, except those that you give here. The number of ranks may
    change."""
    total_steps: int = 10_000_000
    """Agent steps of all ranks together. Ranks finish their rollouts, so a run may take some more. For Atari, an agent
    step is frame-skip frames."""
    budget: Literal["shared", "per-rank"] = "shared"
    """shared: all ranks end when they have taken total-steps together; per-rank: each rank takes an equal share."""
    time_limit_s: float | None = None
    """The run ends after this many seconds of training, even if steps are left. The count restarts at each resume."""
    seed: int = 1
    """Seed of the run. Seed and rank together fix every random stream."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Where the policy computes. auto: on a GPU if the node has one. The ranks of a node are spread over its GPUs."""
    profile: bool = False
    """Print at the end how long each part of an update takes, and how gradients are computed. On a GPU this makes the
    run slower, as each part is waited for."""
    eval_every: int | None = None
    """Agent steps of all ranks together between two evaluations. Their returns then choose the best checkpoint.
    None: no evaluation during training."""
    eval_episodes: int = 10
    """Episodes of each evaluation during training."""
    stop_at_return: float | None = None
    """The run ends once the mean return reaches this: that of an evaluation with --eval-every, else that of the recent
    training episodes."""
    init_from: Path | None = None
    """Folder of a run whose trained policy this new run starts from. The environment may differ, but not its spaces."""
    replay_from: Repeated = ()
    """SAC and model-based: the folder of a run, an evaluation or a Minari dataset, whose transitions are learned from
    too. They must have this environment's spaces and rewards. Repeat the option for each folder."""
    eval_greedy: bool = True
    """Evaluations during training take the likeliest actions, as an exported policy does. Without it they sample."""
    eval_simulators: Literal["auto", "new", "own"] = "auto"
    """Where evaluations during training run. new: on further simulators. own: on those of training, between
    their episodes; that needs one simulator a rank, and ranks that do not wait for each other. auto: own for a task
    file where that is so, unless it holds starts out for evaluation; else new."""

    def __post_init__(self) -> None:
        if self.resume is not None:
            object.__setattr__(self, "resume", at_home("resume", self.resume))
        if self.init_from is not None:
            object.__setattr__(self, "init_from", at_home("init_from", self.init_from))
        at_least(self, 1, "total_steps", "eval_every")
        at_least(self, 1, "eval_episodes", below=2**20)
        if self.stop_at_return is not None and not abs(self.stop_at_return) < float("inf"):
            raise ConfigError("stop_at_return", self.stop_at_return, "a finite number")
        above_zero(self, "time_limit_s")
        if not 0 <= self.seed < 2**63:
            raise ConfigError("seed", self.seed, "an integer from 0 to 2**63 - 1")
