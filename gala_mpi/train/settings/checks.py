"""The reading and checking of a run's settings, before anything is made."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from gala_mpi.control.controllers import find_controller
from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import check_environment
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.errors import ConfigError, at_home, reaching
from gala_mpi.gossip.topology import TOPOLOGIES, make_topology
from gala_mpi.runs.resume import check_changes
from gala_mpi.runs.run_folder import holds_a_run, run_id_of
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.derive import derive
from gala_mpi.settings.files import CONFIG_BYTES, LEFT_OUT, as_toml, read_preset
from gala_mpi.settings.limits import check_limits
from gala_mpi.settings.schema import flat_values
from gala_mpi.train.settings.own_simulators import evaluates_on_own
from gala_mpi.train.settings.resolve import Resolution, learning_ranks, read_sources
from gala_mpi.train.settings.surprises import unused

# A path may have 4,096 bytes, and the files of a run need the rest.
LONGEST_FOLDER = 3900
log = logging.getLogger(__name__)


def read_settings(
    flags: Mapping[str, Any], size: int, base: TrainConfig | None = None, *, dry: bool = False
) -> Resolution:
    """Resolve the settings of a run, and check them as far as is possible before anything is made.

    Args:
        flags: The values of the flags or keywords, by name.
        size: The number of ranks in the job.
        base: A configuration that takes the place of a preset.
        dry: Whether this is a dry run, which may lack what only a job has.

    Raises:
        ConfigError: The run cannot start with these settings.
    """
    resolution = read_sources(flags, base)
    resumed = resolution.resumed
    config = resolution.settings.config
    # The checks import the user's modules.
    seed_at_start(config.run.seed, 0)
    if canonical := kind_of(config.environment).derive_settings(resumed.environment.env if resumed else None):
        resolution = read_sources({**flags, **canonical}, base)
        resolution.settings.assign(canonical, f"derived from {config.environment.env}")
    settings = resolution.settings
    ranks = learning_ranks(settings, size)
    derive(settings, ranks, len(training_conditions(kind_of(settings.config.environment))))

    check_limits(settings.config, resumed, kind_of(settings.config.environment).traits.most_simulators)
    config = check(settings.config, size, dry=dry)
    settings.values = flat_values(config)
    if config.environment.env_command:
        settings.sources["env"] = "derived from env_command"
    preset = read_preset(flags["preset"]) if flags.get("preset") else None
    if config.run.resume is not None:
        resolution.notes += _check_resume(config, resumed, config.run.resume)
    if resumed is not None and preset is not None and preset.is_complete:
        resolution.notes.append(f"the run keeps its own settings, not those of the preset {preset.name}")
    if preset is not None and not (preset.values or preset.extends):
        log.warning("--preset: %r contains no settings, so the defaults apply", preset.name)
    for warning in unused(flags, config, ranks):
        log.warning("%s", warning)
    return resolution


def _check_resume(config: TrainConfig, resumed: TrainConfig | None, folder: Path) -> list[str]:
    """Return a line for each change to the run in `folder`. Raises ConfigError for one that it cannot take."""
    if resumed is None:
        return [f"{folder} holds no configuration: all settings are those given here, or the preset's"]
    config.environment.require_wrappers(resumed.environment.wrapper)
    return [*check_changes(resumed, config, folder), *kind_of(config.environment).stored_in(folder).check_resume()]


def check(config: TrainConfig, size: int, *, dry: bool = False) -> TrainConfig:
    """Raise ConfigError if `size` ranks cannot run the configuration, or else return it with absolute paths.

    A run may be resumed from another working folder.
    """
    name = config.exchange.topology
    per_simulator = config.environment.ranks_per_simulator
    kind = kind_of(config.environment)
    check_environment(config.environment, dry=dry)
    if size % per_simulator:
        raise ConfigError("ranks_per_simulator", per_simulator, f"a divisor of the job's number of ranks, {size}")
    make_topology(name, size // per_simulator)
    if evaluates_on_own(config, size // per_simulator) and kind.describe().holds_out:
        log.warning("--eval-simulators own uses the starts of training; only gala-mpi eval uses the held-out ones")
    if name not in TOPOLOGIES:
        config = replace(config, exchange=replace(config.exchange, topology=str(Path(name).absolute())))
    if config.run.init_from is not None:
        config = replace(config, run=replace(config.run, init_from=config.run.init_from.absolute()))
    sources = dict.fromkeys(os.path.abspath(at_home("replay_from", Path(one))) for one in config.run.replay_from)  # noqa: PTH100
    for source in sources if config.run.resume is None else ():
        with reaching("replay_from", source):
            if not Path(source).is_dir():
                raise ConfigError("replay_from", source, "the folder of a run or a dataset; there is none here")
    config = replace(config, run=replace(config.run, replay_from=tuple(sources)))
    _check_storable(config)
    for condition in kind.conditions():
        kind.check_condition(condition)
    for warning in kind.warnings():
        log.warning("%s", warning)
    if config.environment.base_controller:
        find_controller("base_controller", config.environment.base_controller)
    if config.record.tensorboard and find_spec("tensorboard") is None:
        raise ConfigError.because("tensorboard", "requires TensorBoard: pip install 'gala-mpi[tensorboard]'")
    _check_folder(config.record.out, config.run.resume)
    return config


def _check_folder(out: Path | None, resume: Path | None) -> None:
    """Raise ConfigError unless `resume` holds a run, or `out` can take a new one."""
    if out is not None and resume is not None:
        raise ConfigError.because("out", "--out and --resume are mutually exclusive; a resumed run keeps its folder")
    if resume is not None:
        run_id_of(resume)
    if out is not None:
        with reaching("out", out):
            if len(os.fsencode(out.absolute())) > LONGEST_FOLDER:
                raise ConfigError("out", str(out), f"a path of at most {LONGEST_FOLDER} bytes")
            if out.exists() and not out.is_dir():
                raise ConfigError("out", str(out), "a folder, not a file")
            if out.is_dir() and holds_a_run(out):
                remedy = "continue it with --resume, remove it, or choose another folder"
                raise ConfigError.because("out", f"{str(out)!r} already holds a run; {remedy}")


def _check_storable(config: TrainConfig) -> None:
    """Raise ConfigError if the run's folder could not keep the configuration, and give it back to --resume."""
    stored = {name: value for name, value in flat_values(config).items() if name not in LEFT_OUT}
    for name, value in stored.items():
        for text in map(str, value if isinstance(value, tuple) else [value]):
            if text != text.encode(errors="replace").decode():
                raise ConfigError(name, text, "a text in UTF-8: it is kept in the run's folder")
    if len(as_toml(config).encode()) > CONFIG_BYTES:
        name, value = max(stored.items(), key=lambda item: len(str(item[1])))
        allowed = f"less text: all settings together may take {CONFIG_BYTES:,} bytes (pass large data in a file)"
        raise ConfigError(name, f"{str(value)[:40]}...", allowed)
