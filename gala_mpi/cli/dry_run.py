"""`gala-mpi train --dry-run`: each setting with its value and source. Local: it starts no MPI, and writes nothing."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import mpi4py
import numpy as np
from gymnasium.spaces import Box

from gala_mpi import output
from gala_mpi.cli.arguments import read_flags
from gala_mpi.cli.train_options import DryRunOptions, TrainOptions
from gala_mpi.control.policy_view import policy_view
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import make_simulators
from gala_mpi.envs.spaces import Actions, Observations, Space
from gala_mpi.errors import ConfigError, UsageError
from gala_mpi.gossip.topology import make_topology
from gala_mpi.gossip.topology.mixing import effective_neighbours
from gala_mpi.gossip.topology.relay_groups import relay_group_of
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.outcome import counted_steps
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.settings.derive import for_ranks
from gala_mpi.settings.files import SETTINGS
from gala_mpi.settings.marks import STORED
from gala_mpi.settings.policy import MLP, NETWORKS
from gala_mpi.settings.schema import as_text, flat_values
from gala_mpi.train.auto.choice import OpenChoice, read_or_open
from gala_mpi.train.machine.libraries import launch
from gala_mpi.train.settings.defaults import FEW_INPUTS, for_spaces
from gala_mpi.train.settings.resolve import Resolution
from gala_mpi.train.settings.scaling import budget_warning, describe, ranks_that_count
from gala_mpi.train.settings.surprises import ignored
from gala_mpi.units import steps_of_budget
from gala_mpi.user_code import SimulatorError


def report(args: list[str]) -> str:
    """What the command prints. Raises UsageError for settings that the run would refuse."""
    # A user's module may import MPI, and would get a __pycache__.
    mpi4py.rc.initialize, sys.dont_write_bytecode = False, True
    given = read_flags(TrainOptions, "train", args)
    size = DryRunOptions(given.pop("dry_run"), given.pop("ranks", None)).ranks or launch(os.environ).size
    output.log_as(0, size)
    read = read_or_open(given, size, dry=True)
    found = _decide(read) if isinstance(read, OpenChoice) else read
    now, ranks = found.settings, size // found.settings.values["ranks_per_simulator"]
    found.notes += _check_folders(now.config)
    done = counted_steps(now.config.run.resume) if now.config.run.resume else 0
    can_start = kind_of(now.config.environment).starts_anywhere and ranks == size
    try:
        agents = _read_spaces(found, ranks, done) if can_start else 1
    except (UsageError, SimulatorError) as error:
        # The fault may be this node's alone, and the settings are still of use.
        output.say("\n".join(_table(found, ranks)))
        raise UsageError(str(error)) from error
    if now.config.learner.from_spaces:
        _assume_spaces(found)
    config = now.config
    lines = [*_table(found, ranks), *_described(config, ranks, agents), *found.notes]
    if done:
        lines.append(f"resume: {steps_of_budget(done, config.run.total_steps)} are done")
    if done >= config.run.total_steps:
        lines.append(f"warning: the budget includes the steps that are done; raise --total-steps above {done}")
    elif warning := budget_warning(config, ranks, agents):
        lines.append(f"warning: {warning}")
    return "\n".join([*lines, f"dry run for {size} rank{'s' * (size > 1)}: nothing was written"])


def _decide(choice: OpenChoice) -> Resolution:
    with closing(Watchdog("dry run")) as watchdog, choice.limit(watchdog):
        return choice.decide(watchdog)


def _nearest_existing(config: TrainConfig) -> Path:
    """The run's folder, or what it would be made in."""
    out = (config.run.resume or config.record.out or Path("runs")).absolute()
    return next(filter(os.path.exists, (out, *out.parents)))


def _check_folders(config: TrainConfig) -> list[str]:
    """Raise ConfigError for a folder that cannot serve on any node. Returns warnings on what may differ by node."""
    if sources := spec_for(config.learner.algorithm).prior_sources(config):
        # It imports h5py.
        from gala_mpi.runs.datasets.loading import check_source

        for source in filter(os.path.exists, sources):
            check_source(Path(source))
    if not (place := _nearest_existing(config)).is_dir():
        raise ConfigError.because("out", f"{place} is a file, so no folder can be made in it; choose another path")
    if not os.access(place, os.W_OK | os.X_OK):
        return [f"warning: {place} cannot be written from this node; make sure that the job's nodes can write there"]
    return []


def _read_spaces(found: Resolution, ranks: int, done: int) -> int:
    """Derive what depends on the spaces from one simulator, which is neither reset nor stepped. Returns its agents."""
    now, config = found.settings, found.settings.config
    with closing(make_simulators(replace(config.environment, simulators=1, simulator_groups=1, workers=0), 1)) as raw:
        one = policy_view(config.environment, raw)
        spec = spec_for(config.learner.algorithm)
        spec.check_spaces(config, one.observations, one.actions)
        now.sources |= dict.fromkeys(config.learner.from_spaces, "derived from the spaces")
        now.assign_changes(for_spaces(config, one.observations, one.actions), "derived from the spaces")
        if config.environment.action_masks is None and not one.actions.choices:
            # For discrete actions only a reset tells.
            now.assign({"action_masks": False}, "derived from the spaces")
        now.assign_changes(
            for_ranks(now.config, ranks, one.agents), f"derived from batch_steps, for {one.agents} agents"
        )
        spaces = Spaces.of(one)
        if spec.records_transitions(config):
            # It imports torch.
            from gala_mpi.train.assembly.replay import disk_lines, load_prior, room_of

            found.notes += disk_lines(config, spaces, _nearest_existing(config), done)
            if spec.prior_sources(config):
                found.notes += load_prior(config, spaces, room_of(config, spaces) // 2)[1]
        return one.agents


def _assume_spaces(found: Resolution) -> None:
    """Derive what depends on the spaces from likely ones. A preset's own values fit no solver."""
    config, vector = found.settings.config, Box(-1, 1, (FEW_INPUTS,))
    observed: Space = vector
    described = f"up to {FEW_INPUTS} observed numbers"
    if config.policy.network in set(NETWORKS) - {"auto", MLP}:
        observed, described = Box(0, 255, (84, 84, 3), np.uint8), "images"
    learner = for_spaces(config, Observations.of(observed), Actions.of(vector)).learner
    undecided = config.learner.from_spaces
    found.settings.assign_changes(replace(config, learner=replace(learner, from_spaces=undecided)), "assumed")
    found.notes.append(
        f"no simulator was started: this assumes one agent, {described} and continuous actions; "
        f"other spaces may change {', '.join(undecided)}"
    )


def _table(found: Resolution, ranks: int) -> list[str]:
    config, lines = found.settings.config, []
    idle = ignored(config, ranks)
    for title, section in vars(config).items():
        lines.append(f"[{title}]")
        for name, value in flat_values(section).items():
            if SETTINGS[name].mark == STORED:
                continue
            source = found.settings.sources[name] + ", until the spaces choose" * (name in config.learner.from_spaces)
            if name in idle and value not in (None, ()) and value is not False:
                source += f"; ignored because {idle[name]}"
            lines.append(f"{name:24}  {as_text(value) or '-':20}  {source}")
        lines.append("")
    return lines


def _described(config: TrainConfig, ranks: int, agents: int) -> list[str]:
    """The first lines of the run, if all ranks are on one node."""
    group_size = len(relay_group_of(0, [0] * ranks)) if config.relays(ranks) and config.run.device != "cuda" else 1
    counted = ranks_that_count(
        config, ranks, lambda: effective_neighbours(make_topology(config.exchange.topology, ranks)), group_size
    )
    return describe(config, ranks, counted, agents, group_size)
