"""The configuration of a run, read and checked before anything is made. Local."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Mapping
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from gala_mpi.control.controllers import find_controller
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import check_environment
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.errors import ConfigError, at_home, reaching
from gala_mpi.gossip.topology import TOPOLOGIES, make_topology
from gala_mpi.runs.resume import check_changes
from gala_mpi.runs.run_folder import LEFT_OUT, as_toml, holds_a_run, run_id_of
from gala_mpi.settings import TrainConfig, settings
from gala_mpi.settings.files import CONFIG_BYTES, read_preset
from gala_mpi.settings.limits import check_limits
from gala_mpi.settings.sections import DERIVED_FROM
from gala_mpi.settings.sourced import Sourced
from gala_mpi.train.settings.own_simulators import evaluates_on_own
from gala_mpi.train.settings.resolve import Resolution, resolve
from gala_mpi.train.settings.scaling import for_ranks, overridden
from gala_mpi.train.settings.surprises import unused

# Of the 4,096 that a path may have; the rest is for the files of a run.
LONGEST_FOLDER = 3900
HISTORY_UNDER_DISTURBANCES = 2
LOSES_STATISTICS = {
    "NormalizeObservation": "--normalise-observations",
    "NormalizeReward": "--normalise-rewards",
}
log = logging.getLogger(__name__)


def read_settings(
    given: Mapping[str, Any], size: int, base: TrainConfig | None = None, *, dry: bool = False
) -> Resolution:
    """What `resolve` gives, derived for a job of `size` ranks and checked. Raises ConfigError.

    Its notes say what has changed since the run that it resumes. A `dry` run may lack what only a job has.
    """
    found = resolve(given, base)
    config, saved = found.settings.config, found.saved
    # The checks import the user's modules.
    seed_at_start(config.run.seed, 0)
    if more := kind_of(config.environment).canonical_settings(saved.environment.env if saved else None):
        found = resolve({**given, **more}, base)
        found.settings.take(more, f"derived from {config.environment.env}")
    now, folder, ranks = found.settings, config.run.resume, max(size // config.environment.ranks_per_simulator, 1)
    _remember_under_disturbances(found)
    _cover_conditions(now, given, ranks)
    config = for_ranks(now.config, ranks)
    for warning in overridden(now.config, config) if folder is None else ():
        log.warning("%s", warning)
    check_limits(config, saved, kind_of(config.environment).most_simulators)
    config = check(config, size, dry=dry)
    now.values = settings.values(config)
    derived = DERIVED_FROM | {"env": "env_command"}
    now.sources |= {name: f"derived from {by}" for name, by in derived.items() if now.values[by]}
    if folder is not None and saved is not None:
        config.environment.require_wrappers(saved.environment.wrapper)
        found.notes += check_changes(saved, config, folder)
        found.notes += kind_of(config.environment).check_resume(at_home("resume", folder))
    elif folder is not None:
        found.notes.append(f"{folder} holds no configuration: all settings are those given here, or the preset's")
    if found.preset and not found.preset.values and not read_preset(found.preset.name).extends:
        log.warning("--preset: %r contains no settings, so the defaults apply", found.preset.name)
    for warning in unused(given, config, ranks):
        log.warning("%s", warning)
    return found


def _remember_under_disturbances(found: Resolution) -> None:
    """Give a policy without memory a history, from which it can tell an episode's delay and gain."""
    now = found.settings
    config = now.config
    is_default = found.preset and found.preset.built_in and not now.chosen & {"history", "action_history"}
    has_memory = any(config.environment.history_lengths) or config.policy.core != "none"
    if is_default and config.environment.disturb and not has_memory:
        now.take({"history": HISTORY_UNDER_DISTURBANCES}, "default under disturb")


def _cover_conditions(now: Sourced, given: Mapping[str, Any], ranks: int) -> None:
    """Give each condition of training a simulator. Raises ConfigError if the user has asked for fewer."""
    config = for_ranks(now.config, ranks)
    needed = len(kind_of(config.environment).training_conditions())
    # Ranks that share nothing each need all conditions.
    sharing = config.sharing(ranks)
    if (present := sharing * config.environment.simulators) >= needed:
        return
    if config.environment.total_simulators is not None and "total_simulators" not in given:
        now.take({"total_simulators": needed}, "one for each condition")
        return
    setting = "simulators" if config.environment.total_simulators is None else "total_simulators"
    least = math.ceil(needed / sharing) if setting == "simulators" else needed
    fault = f"each of the {needed} conditions of training needs a simulator, but a policy has only {present}"
    raise ConfigError.because(setting, f"{fault}; give at least {least}")


def check(config: TrainConfig, size: int, *, dry: bool = False) -> TrainConfig:
    """The configuration, if `size` ranks can run it as far as can be told before anything is made.

    It names an edge list wherever the run may go on from.
    """
    name, per_simulator = config.exchange.topology, config.environment.ranks_per_simulator
    kind = kind_of(config.environment)
    kind.check_ranks()
    if size % per_simulator:
        raise ConfigError("ranks_per_simulator", per_simulator, f"a divisor of the job's number of ranks, {size}")
    make_topology(name, size // per_simulator)
    if evaluates_on_own(config, size // per_simulator) and kind.holds_out:
        log.warning("--eval-simulators own plays the starts of training; only gala-mpi eval plays the held-out ones")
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
    _check_kept(config)
    _refuse_lost_statistics(config)
    check_environment(config.environment, dry=dry)
    for condition in kind.conditions():
        kind.check_condition(condition)
    kind.warn_of_settings()
    if config.environment.base_controller:
        find_controller("base_controller", config.environment.base_controller)
    if config.record.tensorboard and find_spec("tensorboard") is None:
        raise ConfigError.because("tensorboard", "requires TensorBoard: pip install 'gala-mpi[tensorboard]'")
    out, resume = config.record.out, config.run.resume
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
    return config


def _refuse_lost_statistics(config: TrainConfig) -> None:
    """Refuse a new run that wants wrappers of Gymnasium's for what this package does itself."""
    for wrapper in config.environment.wrapper if config.run.resume is None else ():
        module, _, name = wrapper.partition(":")
        if module.startswith("gymnasium.") and name in LOSES_STATISTICS:
            why = f"the running statistics of {wrapper} are neither shared between ranks nor saved with the policy"
            raise ConfigError.because("wrapper", f"{why}; use {LOSES_STATISTICS[name]} instead")


def _check_kept(config: TrainConfig) -> None:
    """Raise ConfigError if the run's folder could not keep the configuration, and give it back to --resume."""
    kept = {name: value for name, value in settings.values(config).items() if name not in LEFT_OUT}
    for name, value in kept.items():
        for text in map(str, value if isinstance(value, tuple) else [value]):
            if text != text.encode(errors="replace").decode():
                raise ConfigError(name, text, "a text in UTF-8: it is kept in the run's folder")
    if len(as_toml(config).encode()) > CONFIG_BYTES:
        name, value = max(kept.items(), key=lambda item: len(str(item[1])))
        allowed = f"less text: all settings together may take {CONFIG_BYTES:,} bytes (pass large data in a file)"
        raise ConfigError(name, f"{str(value)[:40]}...", allowed)
