"""What `gala-mpi train` can be told, and its short and its full help. Local."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from gala_mpi.envs.kinds.registry import kind_named_by
from gala_mpi.settings import TrainConfig, arguments, settings
from gala_mpi.settings.algorithms import ALGORITHMS, AUTO, default_preset, spec_for
from gala_mpi.settings.files import load_preset
from gala_mpi.settings.ranges import at_least
from gala_mpi.settings.sections import DERIVED_FROM
from gala_mpi.train.settings.resolve import with_file

EXAMPLES = """Train a policy, on one process or on all ranks of mpirun.

  gala-mpi train --env CartPole-v1 --total-steps 100k
  mpirun -n 8 gala-mpi train --env task.toml --out runs/plant
  mpirun -n 8 gala-mpi train --env my_module:MyEnv --out runs/mine
  mpirun -n 8 gala-mpi train --env-command ./solver --out runs/solver
  mpirun -n 4 gala-mpi train --env ALE/Pong-v5 --out runs/pong
  mpirun -n 8 gala-mpi train --resume runs/pong --total-steps 20M
  gala-mpi train --env Pendulum-v1 --dry-run --ranks 64"""
COMMON = {
    "environment": {
        "--env": "A task file, a Gymnasium id, module:Class or module:function.",
        "--env-kwargs": "An argument for it, as key=value. Repeatable.",
        "--env-command": "The command of a solver in C, C++ or Fortran.",
        "--wrapper": "A wrapper, as module:callable. Repeatable.",
        "--base-controller": "Learn a correction to this module:function.",
        "--max-episode-steps": "Truncate episodes after so many steps.",
        "--simulators": "Environment instances of each rank.",
        "--total-simulators": "Environment instances of all ranks together.",
        "--workers": "Processes that step a rank's simulators.",
        "--max-env-restarts": "How often a rank may rebuild a failed simulator.",
    },
    "run": {
        "--out": "Folder of the run; by default a new one in runs/.",
        "--total-steps": "Steps of all ranks together, such as 500k or 10M.",
        "--time-limit-s": "End after so many seconds.",
        "--stop-at-return": "End once the mean return reaches this.",
        "--eval-every": "Steps between two evaluations.",
        "--resume": "Continue this run, on any number of ranks.",
        "--init-from": "Start a new run from this run's policy.",
        "--seed": "Seed of the run.",
        "--device": "Where the policy computes.",
        "--dry-run": "Print each setting with its source; write nothing.",
        "--ranks": "The number of ranks that a dry run assumes.",
    },
    "learning": {
        "--preset": "A built-in preset, or your own TOML file of settings.",
        "--algorithm": "sac and model-based suit small budgets; auto, the default for plants and solvers, chooses.",
        "--learning-rate": "Base learning rate.",
        "--gamma": "Discount factor.",
        "--hidden": "Widths of the hidden layers.",
        "--history": "Show the policy so many past steps too.",
        "--core": "A recurrent layer, for memory.",
        "--exchange": "How ranks share what they learn.",
    },
}


@dataclass(frozen=True)
class DryRunOptions:
    """Checking a job before it is submitted. These are options of the command only."""

    dry_run: bool = False
    """Print each setting with its value and source, and exit. It writes nothing, and does not start MPI."""
    ranks: int | None = None
    """The number of ranks that a dry run assumes; by default that of the launcher, or 1."""

    def __post_init__(self) -> None:
        at_least(self, 1, "ranks", below=2**20)


@dataclass(frozen=True, kw_only=True)
class TrainOptions(TrainConfig):
    """The sections of the command's options."""

    checking: DryRunOptions = field(default_factory=DryRunOptions)


def help_text(args: list[str]) -> str:
    """What --help or --help-all prints, with the defaults of the preset that `args` imply. Raises UsageError."""
    texts, hints = arguments.split(TrainOptions, args)[0], settings.hints(TrainOptions)
    given = {name: arguments.converted(name, hints[name], words) for name, words in texts.items() if words}
    about, shown = defaults(with_file(given))
    found = settings.sections(TrainOptions, shown)
    if "--help-all" not in args:
        known = {one.name.partition(",")[0]: one for section in found for one in section.settings}
        found = [
            settings.Section(title, "", tuple(replace(known[flag], name=flag, meaning=said[flag]) for flag in said))
            for title, said in COMMON.items()
        ]
        about += f"\nThese are the common options; --help-all lists all {len(known)}."
    return settings.help_text("train", f"{EXAMPLES}\n\n{about}", found)


def defaults(given: Mapping[str, Any]) -> tuple[str, dict[str, str]]:
    """Whose defaults apply beside the `given` settings, and each of them as text."""
    algorithm = given.get("algorithm")
    if algorithm == AUTO or (algorithm is None and "preset" not in given and kind_named_by(given).chooses_algorithm):
        about, shown = defaults({**given, "algorithm": "ppo"})
        about += "\nIf auto chooses another algorithm, its preset applies; --dry-run shows that."
        return about, shown | {"algorithm": AUTO, "total_steps": "from the time of a step"}
    if given.keys() & {"preset", "env", "env_command"} or default_preset({**given, "env": ""}) == default_preset(given):
        preset = given.get("preset") or default_preset(given)
        others = {} if "preset" in given else _of_other_algorithms(preset, given)
        return f"The defaults are those of the preset {preset}.", _defaults_of(preset) | others
    general, games = default_preset({**given, "env": ""}), default_preset(given)
    shown, of_games = _defaults_of(general), _defaults_of(games)
    shown = {
        name: text if text == of_games[name] else f"{text or 'None'}; Atari: {of_games[name] or 'None'}"
        for name, text in shown.items()
    }
    about = f"The defaults are those of the preset {general}, or of {games} for Atari and MinAtar."
    about += "\nFor those of SAC, add --algorithm sac."
    return about, shown | {"env": of_games["env"]} | _of_other_algorithms(general, given)


def _of_other_algorithms(preset: str, given: Mapping[str, Any]) -> dict[str, str]:
    """The settings that this preset's algorithm does not have, as the first that has them would take them."""
    own = spec_for(given.get("algorithm") or load_preset(preset).learner.algorithm).settings
    found: dict[str, str] = {}
    for algorithm in ALGORITHMS:
        theirs = _defaults_of(default_preset({"env": "", **given, "algorithm": algorithm}))
        found = {name: theirs[name] for name in spec_for(algorithm).settings if name not in own} | found
    return found


def _defaults_of(preset: str) -> dict[str, str]:
    values = settings.values(load_preset(preset))
    values |= {name: f"from --{by.replace('_', '-')}" for name, by in DERIVED_FROM.items() if values[by]}
    values |= dict.fromkeys(values["from_spaces"], "from the spaces")
    return {name: settings.as_text(value) for name, value in values.items()}
