"""From the arguments of `gala-mpi train` to a configuration: the preset or resumed run, and flags on top. Local."""

from __future__ import annotations

import itertools
import logging
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from gala_mpi.config import EnvironmentConfig, TrainConfig, arguments
from gala_mpi.config.files import load_preset, preset_names
from gala_mpi.config.migration import repeated_keywords
from gala_mpi.errors import ConfigError, at_home, reaching
from gala_mpi.learning.algorithms.schedule import is_limited
from gala_mpi.learning.envs.atari import is_atari
from gala_mpi.learning.envs.tasks import MINATAR
from gala_mpi.storage.resume import keep_old_behaviour
from gala_mpi.storage.run_folder import (
    saved_config,
    trained_config,
)
from gala_mpi.train.settings.defaults import for_resuming, respecting
from gala_mpi.train.settings.inheritance import inheriting

REPEATED = {"env_kwargs": "--env-kwargs", "import_": "--import", "wrapper": "--wrapper"}
OF_ATARI = ("--frame-skip", "--noop-max", "--sticky-actions", "--max-frames", "--normalise-frames")
OF_RMSPROP, OF_ADAM = ("--rmsprop-alpha", "--rmsprop-epsilon"), ("--adam-beta1", "--adam-beta2", "--adam-epsilon")
OF_PPO: tuple[str, ...] = ("--epochs", "--minibatches", "--clip-range", "--clip-range-final", "--target-divergence")
OF_PPO += ("--interleave", "--clip-range-scaling")
IMPLY_A2C = {"centre_gradients", "rmsprop_alpha", "rmsprop_epsilon"}
HELP = "Train a policy: mpirun -n 4 gala-mpi train --env ALE/Pong-v5 --out runs/pong"
log = logging.getLogger(__name__)


def warn_of_unused(args: list[str], config: TrainConfig, ranks: int) -> None:
    """Log the flags among `args` that change nothing on so many learning ranks."""
    for options, why in _idle(config, ranks):
        if given := [option for option in options if _all([*args, ""], option)]:
            log.warning("%s: ignored because %s", ", ".join(given), why)


def _idle(config: TrainConfig, ranks: int) -> Iterator[tuple[tuple[str, ...], str]]:
    """Options that change nothing in this configuration on so many ranks that learn, and why."""
    env, policy, learner = config.environment.env, config.policy, config.learner
    if learner.algorithm != "ppo":
        yield OF_PPO, f"--algorithm is {learner.algorithm}"
    yield OF_RMSPROP if learner.optimiser == "adam" else OF_ADAM, f"--optimiser is {learner.optimiser}"
    if learner.learning_rate_scaling == "none":
        yield ("--learning-rate-max",), "--learning-rate-scaling is none"
    if is_limited(config, ranks):
        limit = f"the scaled rate is at --learning-rate-max, {learner.learning_rate_max:g}, once its warm-up is over"
        yield ("--learning-rate",), limit
    if not is_atari(env):
        yield OF_ATARI, f"{env} is not an Atari game"
    if config.run.eval_every is None:
        yield ("--eval-episodes",), "--eval-every is not given"
    if policy.core == "none":
        yield ("--core-size",), "--core is none"
    if ":" in policy.network:
        yield ("--hidden", "--activation"), f"--network is {policy.network}"


def parse(args: list[str], base: TrainConfig | None = None, emptied: Sequence[str] = ()) -> TrainConfig:
    """The configuration that the arguments describe, on top of `base`, their preset, or the run that they resume.

    The environment's repeated settings that are `emptied` take over no value from there.
    """
    args = arguments.canonical(TrainConfig, args)
    if _option(args, "--env-command") and _option(args, "--env") not in (None, "solver"):
        raise ConfigError.because("env_command", "--env and --env-command are mutually exclusive")
    folder = _resumed_folder(args)
    before, built_in = _defaults(args, folder) if base is None else (base, False)
    if base is not None and folder is not None and (saved := saved_config(folder)):
        before = for_resuming(base, saved, built_in=False)
    # What is given again and again would be added to what the file has.
    given: dict[str, Any] = {field: () for field, option in REPEATED.items() if _all(args, option)}
    before = replace(before, environment=replace(before.environment, **given | dict.fromkeys(emptied, ())))
    config = arguments.parse(TrainConfig, "train", HELP, args, before)
    if folder is not None and config.environment.env_kwargs and (saved := saved_config(folder)):
        keywords = repeated_keywords(config.environment.env_kwargs, saved.environment.env_kwargs)
        config = replace(config, environment=replace(config.environment, env_kwargs=keywords))
    return respecting(config, _named(args), built_in=built_in)


def _resumed_folder(args: list[str]) -> Path | None:
    if (resume := _option(args, "--resume")) is None:
        return None
    folder = at_home("resume", Path(resume))
    with reaching("resume", resume):
        if not folder.is_dir():
            what = "the folder of a run, not a file" if folder.exists() else "the folder of a run; there is none here"
            raise ConfigError("resume", resume, what)
    return folder


def _defaults(args: list[str], resumed: Path | None) -> tuple[TrainConfig, bool]:
    """What the flags go on top of, and whether that is a built-in preset."""
    name = "preset" if _option(args, "--preset") is not None else "resume"
    before = saved_config(resumed) if resumed is not None and name == "resume" else None
    built_in = before is None and preset_for(args) in preset_names()
    if before is None:
        before, source = load_preset(preset_for(args)), _option(args, "--init-from")
        derives = before.learner.interleave or before.learner.from_spaces or source
        if resumed is not None and derives and (saved := saved_config(resumed)):
            before = for_resuming(before, saved, built_in=built_in)
            before = inheriting(before, saved) if source and built_in else before
        elif source and built_in:
            name, trained = "init-from", trained_config(at_home("init_from", Path(source)), "init_from")
            built_in = bool(_named(args) & {"env", "env_command", "preset"})
            # The threshold that the earlier run has reached would end this one at once.
            same_again = replace(trained, run=replace(trained.run, stop_at_return=None))
            before = inheriting(before, trained) if built_in else same_again
            if network := _option(args, "--network"):
                before = replace(before, policy=replace(before.policy, network=network))
        if resumed is not None:
            before = keep_old_behaviour(before, resumed)
    # No file may choose what code runs.
    if unnamed := [f"{flag} {shlex.quote(value)}" for flag, value in before.code if value not in _all(args, flag)]:
        remedy = f"add {' '.join(unnamed)} to allow the import"
        if any("__main__:" in one or "<" in one or "functools:" in one for one in unnamed):
            remedy = f"pass the same callables to gala_mpi.train again ({', '.join(unnamed)})"
        raise ConfigError.because(name, f"{_option(args, f'--{name}')} uses your own code; {remedy}")
    return before, built_in


def _named(args: list[str]) -> set[str]:
    """The settings whose flags are among the arguments."""
    return {arg[2:].partition("=")[0].replace("-", "_").removeprefix("no_") for arg in args if arg.startswith("--")}


def preset_for(args: list[str]) -> str:
    """The preset that the arguments name; else ppo, but for games and for flags that ask for A2C or RMSprop."""
    if (named := _option(args, "--preset")) is not None:
        return named
    env = "solver" if _option(args, "--env-command") else _option(args, "--env") or EnvironmentConfig.env
    network = _option(args, "--network") or "auto"
    plain = network != "impala" and ":" not in network and _option(args, "--core") in (None, "none")
    by_a2c = _option(args, "--algorithm") in (None, "a2c")
    of_a2c = _option(args, "--algorithm") == "a2c" or _option(args, "--optimiser") not in (None, "adam")
    if not (
        is_atari(env)
        or env.startswith((MINATAR, "ale_py:"))
        or "NoFrameskip-" in env
        or of_a2c
        or _named(args) & IMPLY_A2C
    ):
        return "ppo"
    # A wrapper may give observations of several parts, which centred gradients do not serve.
    game = is_atari(env.removeprefix("ale_py:")) or (env.startswith(MINATAR) and not _all(args, "--wrapper"))
    return "atari" if game and plain and by_a2c else "gala-atari"


def _option(args: list[str], name: str) -> str | None:
    """The last value that the arguments give an option, before they are parsed."""
    return next(reversed(_all(args, name)), None)


def _all(args: list[str], name: str) -> list[str]:
    """All values that the arguments give an option, before they are parsed."""
    found = []
    for arg, following in itertools.zip_longest(args, args[1:]):
        option, equals, value = arg.partition("=")
        if option.replace("_", "-") == name and (equals or following is not None):
            found.append(value if equals else following)
    return found
