"""The command `gala-mpi train`: its options, its help, its dry run and its start."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import mpi4py

from gala_mpi.base import output
from gala_mpi.base.errors import ConfigError
from gala_mpi.base.extensions import load_part
from gala_mpi.base.user_code import restore_exit
from gala_mpi.cli.arguments import format_help, peek_flags, read_flags
from gala_mpi.mpi.collective import leave
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import AUTO, algorithm_names, foreign_settings, spec_for
from gala_mpi.settings.environment import named_environment
from gala_mpi.settings.files import default_preset, load_preset
from gala_mpi.settings.resolve import with_file
from gala_mpi.settings.schema import STORED, as_text, at_least, flag_name, flat_values, list_settings
from gala_mpi.settings.sections import DERIVED_FROM

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.train.callbacks import Callback
    from gala_mpi.train.running.signals import StopRequest


HELP = """Train a policy, on one process or on all ranks of mpirun.

  mpirun -n 32 gala-mpi train --env BreakoutNoFrameskip-v4 --out runs/breakout
  mpirun -n 4 gala-mpi train --preset gala-atari --exchange allreduce
  mpirun -n 8 gala-mpi train --algorithm my_module:MyLoss --env CartPole-v1
  mpirun -n 8 gala-mpi train --resume runs/breakout --total-steps 20M
  mpirun -n 8 gala-mpi train --env task.toml --out runs/plant"""
COMMON = {
    "run": {
        "--env": "A Gymnasium id, module:Class or a task file.",
        "--out": "Folder of the run; by default a new one in runs/.",
        "--total-steps": "Steps of all ranks together, such as 500k or 10M.",
        "--time-limit-s": "End after this number of seconds.",
        "--resume": "Continue this run, on any number of ranks.",
        "--seed": "Seed of the run.",
        "--device": "Where the policy computes.",
        "--eval-every": "Steps between two evaluations.",
        "--tensorboard": "Write live curves.",
        "--dry-run": "Print each setting; write nothing.",
        "--ranks": "The number of ranks that a dry run assumes.",
    },
    "learning and gossip": {
        "--preset": "Built-in settings, such as the paper's gala-atari, or your TOML file.",
        "--algorithm": "a2c, ppo or your module:Class; for plants also auto, sac or model-based.",
        "--network": "Such as nature-cnn, impala or your module:function.",
        "--learning-rate": "Base learning rate.",
        "--exchange": "How ranks share what they learn.",
        "--topology": "Who sends to whom, such as ring.",
        "--mixing": "The rule: average, gala or your module:Class.",
    },
    "environment": {
        "--protocol": "The rules of an Atari game.",
        "--sticky-actions": "Atari: probability of repeating the last action.",
        "--env-kwargs": "An argument as key=value. Repeatable.",
        "--wrapper": "A wrapper, as module:callable. Repeatable.",
        "--simulators": "Environment instances of each rank.",
        "--total-simulators": "Environment instances of all ranks together.",
        "--workers": "Processes that step a rank's simulators.",
    },
    "plants": {
        "--env-command": "The command of a solver in C, C++ or Fortran.",
        "--baseline": "A controller to beat. Repeatable.",
        "--base-controller": "Learn a correction to this module:function.",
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
    """Return what --help or --help-all prints, with the defaults that the other `args` imply. Raises UsageError."""
    flags = peek_flags(TrainOptions, args)
    class_defaults: dict[str, Any] = {}
    if ":" in flags.get("algorithm", ""):
        from gala_mpi.train.starting.configure import with_algorithm_class

        stored, class_defaults = with_algorithm_class(flags)
        flags = dict(stored)
    about, texts = defaults(with_file(flags))
    texts |= {name: as_text(value) for name, value in class_defaults.items()}
    if "--help-all" in args:
        return format_help(TrainOptions, "train", f"{HELP}\n\n{about}", defaults=texts)
    count = sum(setting.mark != STORED for setting in list_settings(TrainOptions).values())
    about += f"\nThese are the common options; --help-all lists all {count}."
    return format_help(TrainOptions, "train", f"{HELP}\n\n{about}", defaults=texts, selection=COMMON)


def defaults(given: Mapping[str, Any]) -> tuple[str, dict[str, str]]:
    """Return a sentence that names the preset which the `given` settings imply, and its defaults as texts."""
    algorithm = given.get("algorithm")
    is_default_auto = algorithm is None and "preset" not in given and named_environment(given).chooses_algorithm
    if algorithm == AUTO or is_default_auto:
        about, texts = defaults({**given, "algorithm": load_part("auto").FIRST_CHOICE})
        about += "\nIf auto chooses another algorithm, its preset applies; --dry-run shows that."
        return about, texts | {"algorithm": AUTO}
    if "preset" in given:
        return f"The defaults are those of the preset {given['preset']}.", _preset_defaults(given["preset"])
    preset = default_preset(given)
    general = default_preset({**given, "env": ""})
    if given.keys() & {"env", "env_command"} or preset == general:
        texts = _preset_defaults(preset) | _foreign_defaults(preset, given)
        return f"The defaults are those of the preset {preset}.", texts
    # No environment is named, and the default one is a game.
    of_games = _preset_defaults(preset)
    texts = {
        name: text if text == of_games[name] else f"{text or 'None'}; Atari: {of_games[name] or 'None'}"
        for name, text in _preset_defaults(general).items()
    }
    about = f"The defaults are those of the preset {general}, or of {preset} for Atari."
    about += "\nFor those of SAC, add --algorithm sac."
    return about, texts | {"env": of_games["env"]} | _foreign_defaults(general, given)


def _foreign_defaults(preset: str, given: Mapping[str, Any]) -> dict[str, str]:
    """Return the defaults of the settings that the preset's algorithm lacks, from the first algorithm that has them."""
    foreign = foreign_settings(given.get("algorithm") or load_preset(preset).learner.algorithm)
    texts: dict[str, str] = {}
    for algorithm in reversed(algorithm_names()):
        theirs = _preset_defaults(default_preset({"env": "", **given, "algorithm": algorithm}))
        texts |= {name: theirs[name] for name in spec_for(algorithm).settings if name in foreign}
    return texts


def _preset_defaults(preset: str) -> dict[str, str]:
    values = flat_values(load_preset(preset))
    values |= {name: f"from {flag_name(total)}" for name, total in DERIVED_FROM.items() if values[total]}
    values |= dict.fromkeys(values["from_spaces"], "from the spaces")
    return {name: as_text(value) for name, value in values.items()}


def report(args: list[str]) -> str:
    """Return what a dry run prints. Raises UsageError for settings that the run would refuse."""
    # Importing a user's module must neither start MPI nor write a __pycache__.
    mpi4py.rc.initialize = False
    sys.dont_write_bytecode = True
    from gala_mpi.train.starting.dry_run import describe_job
    from gala_mpi.train.starting.preflight import launch

    given = read_flags(TrainOptions, "train", args)
    size = DryRunOptions(given.pop("dry_run"), given.pop("ranks", None)).ranks or launch(os.environ).size
    output.log_as(0, size)
    return describe_job(given, size)


def flags(args: list[str]) -> dict[str, Any]:
    """Return the settings that `args` give, by name. Raises UsageError."""
    given = read_flags(TrainOptions, "train", args)
    if given.pop("ranks", None) is not None:
        raise ConfigError.because("ranks", "it needs --dry-run; start a job of N ranks with mpirun -n N")
    given.pop("dry_run", None)
    return given


def parse(args: list[str]) -> TrainConfig:
    """Return the configuration that `args` describe for one rank, without its checks. Raises UsageError."""
    from gala_mpi.train.starting.configure import resolve

    return resolve(flags(args)).settings.config


def run(
    args: list[str],
    comm: Intracomm,
    stop: StopRequest,
    at_end: list[Callable[[int], None]],
    callbacks: Sequence[Callback] = (),
) -> int:
    """Train, and return the exit code. Collective.

    Args:
        args: The command's arguments.
        comm: The ranks of the job that belong to no solver.
        stop: The request to stop, which signals set.
        at_end: The functions that the caller must call with the job's exit code. The run appends to them.
        callbacks: Further callbacks of this rank.
    """
    # Imported late, because --help does not need them.
    from gala_mpi.train.launch import Launch
    from gala_mpi.train.starting.configure import read_run

    started = Launch(lambda: read_run(flags(args), comm.size), stop, at_end, callbacks)
    code = started.run(comm, Watchdog(f"[{comm.rank}/{comm.size}]"))
    if started.result is not None and started.result.lost:
        restore_exit()
        leave(code, is_logging_rank=started.is_logging_rank)
    return code
