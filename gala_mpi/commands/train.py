"""The command `gala-mpi train`: reads the configuration, checks it on all ranks at once, and runs the agent."""

from __future__ import annotations

import gc
import logging
import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi import __version__, output
from gala_mpi.config import TrainConfig, arguments
from gala_mpi.config.files import CONFIG_BYTES, load_preset
from gala_mpi.config.limits import check_limits
from gala_mpi.doctor.libraries import launch, singletons
from gala_mpi.errors import ConfigError, UsageError, reaching
from gala_mpi.exit_codes import code_of_run
from gala_mpi.gossip.topology import TOPOLOGIES, Topology, called, make_topology
from gala_mpi.learning.envs.atari import is_atari
from gala_mpi.learning.envs.atari_ids import preprocessing_args
from gala_mpi.learning.envs.seeding import seed_at_start
from gala_mpi.learning.envs.tasks import MakeEnv, check_environment, make_one
from gala_mpi.mpi.collective import RankFailureError, leave, on_all_ranks
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.stopwatch import profile_table
from gala_mpi.storage.lease import LEASE_FILE, End, Lease
from gala_mpi.storage.resume import check_changes
from gala_mpi.storage.run_folder import (
    LEFT_OUT,
    RunInfo,
    as_toml,
    create_run,
    discard_run,
    holds_a_run,
    reopen_run,
    run_id_of,
    saved_config,
)
from gala_mpi.train.options import HELP, parse, preset_for, warn_of_unused
from gala_mpi.train.scaling import for_ranks, overridden
from gala_mpi.train.signals import StopRequest, settle
from gala_mpi.user_code import let_go

if TYPE_CHECKING:
    from mpi4py import MPI

    from gala_mpi.train.agent import Summary

# Of the 4,096 that a path may have; the rest is for the files of a run.
LONGEST_FOLDER = 3900
# Between the first rank that starts and the last: loading torch from a busy network file system takes minutes.
START_WITHIN_S = 900.0
LATE = "the start of the run: a rank did not arrive within {:g} s"
LOSES_STATISTICS = {
    "NormalizeObservation": "--normalise-observations",
    "NormalizeReward": "--normalise-rewards",
}
log = logging.getLogger(__name__)


def help_text(args: list[str]) -> str:
    """What `gala-mpi train --help` prints, with the defaults of the preset that `args` name or imply."""
    args = arguments.canonical(TrainConfig, args)
    return arguments.help_text(TrainConfig, "train", HELP, load_preset(preset_for(args)))


def run(args: list[str], comm: MPI.Intracomm, stop: StopRequest, at_end: list[Callable[[int], None]]) -> int:
    """Train; returns the exit code. Collective. What it adds to `at_end` is to be told the code that is the run's."""
    settle()
    watchdog = Watchdog(f"[{comm.rank}/{comm.size}]")
    with watchdog.limit(START_WITHIN_S, LATE.format(START_WITHIN_S)):
        # One rank reads: a file system may show others an older configuration of the run for a while.
        found = on_all_ranks(comm, lambda: _read(args, comm.size) if comm.rank == 0 else None)
        config, changes = comm.bcast(found)
        _refuse_singletons(comm)
        nodes = _count_nodes(comm)
    seed_at_start(config.run.seed, comm.rank)
    learn = partial(_learn, config, changes, stop, watchdog, nodes)
    if config.environment.ranks_per_simulator == 1:
        return learn(comm, make_one)
    from gala_mpi.train.solver_ranks import in_groups

    return in_groups(comm, config.environment, watchdog, at_end, learn)


def _learn(
    config: TrainConfig,
    changes: list[str],
    stop: StopRequest,
    watchdog: Watchdog,
    nodes: int,
    comm: MPI.Intracomm,
    make: MakeEnv,
) -> int:
    """Train on the ranks of `comm`, whose environments `make` makes; returns the exit code. Collective.

    `nodes` is how many the whole job has.
    """
    slow_s = START_WITHIN_S + config.environment.simulator_timeout_s
    with watchdog.limit(slow_s, f"{LATE.format(slow_s)} (--simulator-timeout-s gives simulators longer)"):
        # Only now: torch takes seconds to import, and a bad setting should be told at once.
        with _for_good():
            from gala_mpi.train.agent import Agent

        info = reopen_run(config, comm) if config.run.resume else create_run(config, comm)
        lease = Lease(info.folder, info.run_id, info.segment)
        if comm.rank == 0:
            lease.hold()
        try:
            agent = Agent(config, comm, info, lease, watchdog, make)
        except (UsageError, RankFailureError):
            lease.let_go()
            # Raised on all ranks: none writes the lease any more.
            comm.Barrier()
            _undo(info, lease, comm)
            raise
        except Exception:
            _undo(info, lease, comm)
            raise
    if comm.rank == 0:
        output.say("\n".join([_banner(config, comm, info, agent.topology), *agent.origin, *changes]))
    summary = agent.train(stop)
    code = code_of_run(
        failed=bool(summary.failed),
        stopped=summary.stopped is not None,
        lost=bool(summary.lost),
        diverged=bool(summary.diverged),
        unwritten=bool(summary.unwritten),
    )
    if comm.rank == summary.speaker:
        if config.run.profile:
            output.say(profile_table(summary.profile, summary.updates))
            output.say(f"gradients by {agent.way}")
        output.say(_farewell(summary, info, config, nodes, taken_over=lease.lost))
        with watchdog.limit(4 * config.exchange.neighbour_timeout_s, f"writing {LEASE_FILE}"):
            # Where checkpoints could not be written, the next start is not to count on them.
            lease.end(End(ended=not summary.unwritten, code=code, steps=summary.total_steps))
    if summary.lost:
        let_go()
        leave(code, speaks=comm.rank == summary.speaker)
    agent.free()
    return code


@contextmanager
def _for_good() -> Iterator[None]:
    """What the block makes stays. So Python's garbage collector need not go through it, meanwhile or later."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _refuse_singletons(comm: MPI.Intracomm) -> None:
    """Raise UsageError on ranks that the launcher started together, and MPI did not join: all would be rank 0."""
    from gala_mpi.mpi.window import library_version

    for finding in singletons(launch(os.environ), comm.size, library_version()):
        raise UsageError(f"{finding.message}; fix: {finding.fix} (run gala-mpi doctor for details)")


def _count_nodes(comm: MPI.Intracomm) -> int:
    """The nodes of the job. Collective."""
    from gala_mpi.mpi.window import node_leaders

    return len(set(node_leaders(comm)))


def _undo(info: RunInfo, lease: Lease, comm: MPI.Intracomm) -> None:
    """Leave the folder as it was before this start, on the rank that made it: the same command may begin again."""
    if comm.rank == 0:
        lease.give_back(info.before)
        discard_run(info)


def _read(args: list[str], size: int) -> tuple[TrainConfig, list[str]]:
    """The configuration, checked, and what has changed in it since the run that it resumes."""
    args = arguments.canonical(TrainConfig, args)
    config = parse(args)
    folder = config.run.resume
    before = None if folder is None else saved_config(folder)
    # The checks import the user's modules.
    seed_at_start(config.run.seed, 0)
    if more := preprocessing_args(config.environment, before.environment.env if before else None):
        config = parse(args := [*args, *more])
    given, config = config, for_ranks(config, max(size // config.environment.ranks_per_simulator, 1))
    for warning in overridden(given, config) if folder is None else ():
        log.warning("%s", warning)
    check_limits(config, before)
    config = check(config, size)
    if before is not None:
        config.environment.require_wrappers(before.environment.wrapper)
    changes = []
    if folder is not None:
        unknown = f"{folder} holds no configuration: all settings are those given here, or the preset's"
        changes = [unknown] if before is None else check_changes(before, config, folder)
    warn_of_unused(args, config, size // config.environment.ranks_per_simulator)
    return config, changes


def check(config: TrainConfig, size: int) -> TrainConfig:
    """The configuration, if `size` ranks can run it as far as can be told before anything is made.

    It names an edge list wherever the run may go on from.
    """
    name, per_simulator = config.exchange.topology, config.environment.ranks_per_simulator
    if per_simulator > 1 and is_atari(config.environment.env):
        raise ConfigError("ranks_per_simulator", per_simulator, "1 for an Atari game: the emulator does not use MPI")
    if per_simulator > 1 and config.environment.workers:
        allowed = "0 with --ranks-per-simulator: worker processes cannot use MPI"
        raise ConfigError("workers", config.environment.workers, allowed)
    if size % per_simulator:
        raise ConfigError("ranks_per_simulator", per_simulator, f"a divisor of the job's number of ranks, {size}")
    make_topology(name, size // per_simulator)
    if name not in TOPOLOGIES:
        config = replace(config, exchange=replace(config.exchange, topology=str(Path(name).absolute())))
    _check_kept(config)
    _refuse_lost_statistics(config)
    check_environment(config.environment)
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
    kept = {
        name: value for section in vars(config).values() for name, value in vars(section).items()
        if name not in LEFT_OUT
    }  # fmt: skip
    for name, value in kept.items():
        for text in map(str, value if isinstance(value, tuple) else [value]):
            if text != text.encode(errors="replace").decode():
                raise ConfigError(name.rstrip("_"), text, "a text in UTF-8: it is kept in the run's folder")
    if len(as_toml(config).encode()) > CONFIG_BYTES:
        name, value = max(kept.items(), key=lambda item: len(str(item[1])))
        allowed = f"less text: all settings together may take {CONFIG_BYTES:,} bytes (pass large data in a file)"
        raise ConfigError(name.rstrip("_"), f"{str(value)[:40]}...", allowed)


def _banner(config: TrainConfig, comm: MPI.Intracomm, info: RunInfo, topology: Topology | None) -> str:
    from gala_mpi.mpi.window import library_version

    exchange = config.exchange.exchange
    how = f"{exchange} over {_graph(config, topology)}" if topology is not None else f"exchange {exchange}"
    ranks, per_simulator = "1 rank" if comm.size == 1 else f"{comm.size} ranks", config.environment.ranks_per_simulator
    shared = f" of {per_simulator} ranks each" if per_simulator > 1 else ""
    preset = "" if config.run.preset is None else f", preset {config.run.preset}"
    return (
        f"gala-mpi {__version__}: {config.environment.env}{preset}, {ranks} x {config.environment.simulators} "
        f"simulators{shared}, {how}, {library_version()}\nmetrics in {info.folder}"
    )


def _graph(config: TrainConfig, topology: Topology) -> str:
    """What it is, and that `auto` has chosen it, if so."""
    if topology.name not in TOPOLOGIES:
        return f"the edge list {topology.name}"
    return f"topology {called(config.exchange.topology, topology)}"


def _farewell(summary: Summary, info: RunInfo, config: TrainConfig, nodes: int, *, taken_over: bool) -> str:
    from gala_mpi.train.monitor import returns_line

    returns = returns_line(summary.overview)
    left = config.run.total_steps - summary.total_steps
    in_time = config.run.time_limit_s is None or left <= 0
    ended = "finished" if in_time else "time limit reached"
    if summary.stopped:
        ended = f"stopped ({summary.stopped}{', see above' if summary.failed else ''})"
    speed = summary.new_steps / max(summary.seconds, 1e-9)
    missed = f"lost ranks: {', '.join(map(str, summary.lost))}\n" if summary.lost else ""
    missed += f"ranks that ended by an error: {', '.join(map(str, summary.failed))}\n" if summary.failed else ""
    if summary.unwritten:
        ranks = ", ".join(map(str, summary.unwritten))
        missed += (
            f"ranks that could not write all metrics, or their last checkpoint: {ranks} (free disk space, or restore "
            "the folder)\n"
        )
    missed += f"ranks that diverged: {', '.join(map(str, summary.diverged))}\n" if summary.diverged else ""
    if taken_over or not info.folder.is_dir():
        onward = ""
    elif summary.stopped or left > 0:
        # A module is imported only if the command line names it.
        named = "".join(f" {option} {shlex.quote(value)}" for option, value in config.code)
        onward = f"; continue with --resume {shlex.quote(str(info.folder))}{named}"
    else:
        onward = "" if summary.new_steps else f"; all {config.run.total_steps:,} steps are done: raise --total-steps"
    steps = f"{summary.total_steps:,} steps" + (f", {summary.new_steps:,} of them" if info.segment else "")
    return missed + (
        f"{ended}: {steps} in {summary.seconds:,.1f} s ({speed:,.0f} steps/s), {returns}, "
        f"{_cost(summary, config, nodes)}\n"
        f"metrics in {info.folder}{onward}"
    )


def _cost(summary: Summary, config: TrainConfig, nodes: int) -> str:
    """What the training of this start has taken: hours of nodes and, as far as it was measured, energy."""
    atari = is_atari(config.environment.env)
    millions = summary.new_steps * (config.environment.frame_skip if atari else 1) / 1e6
    parts = [f"{nodes * summary.seconds / 3600:.3g} node hours"]
    for whose, energy_j in (("GPUs", summary.gpus_j), ("processors", summary.processors_j)):
        if energy_j > 0 and millions:
            parts.append(f"{energy_j / millions:,.0f} J of the {whose} per million {'frames' if atari else 'steps'}")
    return ", ".join(parts)
