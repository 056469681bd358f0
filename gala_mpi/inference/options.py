"""Which run it is, and what may be said anew about its task. Local."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import tyro

from gala_mpi.config import Repeated, TrainConfig
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.storage.run_folder import run_id_of, saved_config
from gala_mpi.storage.spaces_file import read_spaces

RUN = "RUN"


@dataclass(frozen=True)
class RunOptions:
    """What every command on a run's policies can be told."""

    run: tyro.conf.Positional[Annotated[Path, tyro.conf.arg(metavar="RUN")]]
    """Folder of the run. It may still be training."""
    env: str | None = None
    """Gymnasium id to play; by default that of the run. It must have the same observations and actions. If the run uses
    code of yours, repeat the option that names it: for safety, only the command line can import code."""
    env_kwargs: Repeated = ()
    """An argument for the environment, as key=value. Repeat the option for each. The run's other arguments stay, unless
    --env names another environment."""
    import_: Annotated[Repeated, tyro.conf.arg(name="import")] = ()
    """A module to import first. Repeat the option for each."""
    wrapper: Repeated = ()
    """A wrapper for each simulator, as module:callable. Repeat the run's in their order; more may be added."""
    network: str | None = None
    """Your own network, as module:function, if the run was trained with one."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "run", at_home(RUN, self.run))


def configuration(options: RunOptions) -> TrainConfig:
    """The run's configuration, with the environment of the options. Raises ConfigError if it would import unasked."""
    run_id_of(options.run, RUN)
    config = saved_config(options.run, RUN)
    if config is None:
        raise ConfigError.because(RUN, f"{options.run} was killed before training began; it has no policy")
    if options.network not in (None, config.policy.network):
        raise ConfigError("network", options.network, f"{config.policy.network}, by which the run was trained")
    if options.env not in (None, config.environment.env) and config.environment.env.startswith("ALE/"):
        # It imports Gymnasium, which takes a while.
        from gala_mpi.learning.envs.atari_ids import current_id

        if not options.wrapper:
            options = replace(options, env=current_id(str(options.env)) or options.env)
    trained_with = config.environment.wrapper
    names = ("env", "env_kwargs", "import_", "wrapper")
    given = {name: value for name in names if (value := getattr(options, name))}
    kept = config.environment.env_kwargs if options.env in (None, config.environment.env) else ()
    given["env_kwargs"] = tuple({text.partition("=")[0]: text for text in (*kept, *options.env_kwargs)}.values())
    config = replace(config, environment=replace(config.environment, **given))
    named = {f"--{name.rstrip('_')}" for name in (*given, *(["network"] if options.network else []))}
    if unasked := [f"{option} {value}" for option, value in config.code if option not in named]:
        raise ConfigError.because(RUN, f"{options.run} uses your own code; add {' '.join(unasked)} to allow the import")
    config.environment.require_wrappers(trained_with)
    return config


def stored_layout(options: RunOptions) -> dict[str, list[str]] | None:
    """The run's layout of observations and actions, if it has stored one. Raises UsageError."""
    return read_spaces(options.run)
