"""Which run it is, and what may be said anew about its task. Local."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import tyro

from gala_mpi.config import Repeated, TrainConfig
from gala_mpi.errors import ConfigError, at_home
from gala_mpi.storage.run_folder import run_id_of, saved_config

RUN = "RUN"


@dataclass(frozen=True)
class RunOptions:
    """What every command on a run's policies can be told."""

    run: tyro.conf.Positional[Annotated[Path, tyro.conf.arg(metavar="RUN")]]
    """Folder of the run. It may still go on."""
    env: str | None = None
    """Gymnasium id to play; by default that of the run. It must have the same observations and actions. If the run uses
    code of yours, repeat the option that names it: for safety, only the command line can import code."""
    env_kwargs: Repeated = ()
    """An argument for the environment, as key=value. Repeat the option for each. The run's other arguments stay, unless
    --env names another environment."""
    import_: Annotated[Repeated, tyro.conf.arg(name="import")] = ()
    """A module to import first. Again for each."""
    wrapper: Repeated = ()
    """What to put around each simulator, as module:callable. Again for each, the innermost first."""
    network: str | None = None
    """The network of yours, as module:function, by which the run was trained."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "run", at_home(RUN, self.run))


def configuration(options: RunOptions) -> TrainConfig:
    """The run's configuration, with the environment of the options. Raises ConfigError if it would import unasked."""
    run_id_of(options.run, RUN)
    config = saved_config(options.run, RUN)
    if config is None:
        raise ConfigError(RUN, str(options.run), "a run that has begun: this one was killed before")
    if options.network not in (None, config.policy.network):
        raise ConfigError("network", options.network, f"{config.policy.network}, by which the run was trained")
    names = ("env", "env_kwargs", "import_", "wrapper")
    given = {name: value for name in names if (value := getattr(options, name))}
    kept = config.environment.env_kwargs if options.env in (None, config.environment.env) else ()
    given["env_kwargs"] = tuple({text.partition("=")[0]: text for text in (*kept, *options.env_kwargs)}.values())
    config = replace(config, environment=replace(config.environment, **given))
    named = {f"--{name.rstrip('_')}" for name in (*given, *(["network"] if options.network else []))}
    if unasked := [f"{option} {value}" for option, value in config.code if option not in named]:
        raise ConfigError(RUN, str(options.run), f"{' '.join(unasked)} beside it, to allow the import")
    return config
