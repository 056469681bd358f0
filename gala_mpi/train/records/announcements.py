"""What the logging rank prints at the start and at the end of a run."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

from gala_mpi import __version__
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.exit_codes import EXIT_OK
from gala_mpi.gossip.topology import TOPOLOGIES, Topology, called
from gala_mpi.runs.run_folder import (
    RunInfo,
)
from gala_mpi.settings import TrainConfig
from gala_mpi.stopwatch import profile_table
from gala_mpi.train.records.monitor import per_second, returns_line
from gala_mpi.train.result import TrainResult
from gala_mpi.train.settings.scaling import budget_warning
from gala_mpi.train.trainer import Trainer
from gala_mpi.units import count_of, legible
from gala_mpi.user_code import provided

if TYPE_CHECKING:
    from mpi4py import MPI


def describe_start(trainer: Trainer, changes: Sequence[str]) -> str:
    """Say what is trained and how, followed by the `changes` since the run that is resumed."""
    banner = _banner(trainer.config, trainer.comm, trainer.info, trainer.peers.exchange.topology)
    warning = budget_warning(trainer.config, trainer.comm.size, trainer.simulators.agents)
    lines = [banner, *trainer.description, f"gradients by {trainer.algorithm.engine}"]
    if warning:
        lines.append(f"warning: {warning}")
    return "\n".join([*lines, *changes])


def _banner(config: TrainConfig, comm: MPI.Intracomm, info: RunInfo, topology: Topology | None) -> str:
    # Importing it starts MPI.
    from gala_mpi.mpi.window import library_version

    exchange = config.exchange.exchange
    how = f"{exchange} over {_graph(config, topology)}" if topology is not None else f"exchange {exchange}"
    per_simulator = config.environment.ranks_per_simulator
    sizes = f"{count_of(comm.size, 'rank')} x {count_of(config.environment.simulators, 'simulator')}"
    shared = f" of {per_simulator} ranks each" if per_simulator > 1 else ""
    preset = "" if config.run.preset is None else f", preset {config.run.preset}"
    return (
        f"gala-mpi {__version__}: {config.environment.env}{preset}, {sizes}{shared}, "
        f"{how}, {library_version()}\nmetrics in {info.folder}"
    )


def _graph(config: TrainConfig, topology: Topology) -> str:
    """Name the topology, and say if `auto` has chosen it."""
    if topology.name not in TOPOLOGIES:
        return f"the edge list {topology.name}"
    return f"topology {called(config.exchange.topology, topology)}"


def describe_end(
    trainer: Trainer, result: TrainResult, *, nodes: int, energy_j: Sequence[float], verdict: Sequence[str]
) -> str:
    """Say how the run has ended, what it took, and how to continue it.

    Args:
        trainer: The logging rank.
        result: The run's result.
        nodes: The number of nodes in the job.
        energy_j: The joules that its GPUs and its processors have taken.
        verdict: The lines that compare the run with its best and with baselines.
    """
    config = trainer.config
    run_table = trainer.peers.run_table
    new_steps = result.total_steps - trainer.position.start.total_steps
    lines = []
    if config.run.profile:
        lines += [profile_table(trainer.stopwatch.seconds, trainer.position.update)]
    if scores := result.evaluations:
        best = max(scores, key=lambda score: score.mean_return)
        scope = f", of rank {trainer.comm.rank}" if config.exchange.exchange == "none" else ""
        if trainer.info.segment:
            scope += ", since the resume"
        mean = legible(best.mean_return, 2, commas=False)
        lines += [f"best evaluation: mean return {mean} at {count_of(best.total_steps, 'step')}{scope}"]
    spent = result.total_steps >= config.run.total_steps and not run_table.interrupted
    in_time = config.run.time_limit_s is None or spent
    ended = "finished" if in_time else "time limit reached"
    if result.unwritten:
        ended += ", but not all was written"
    if result.stopped:
        how = "finished early" if result.exit_code == EXIT_OK else "stopped"
        ended = f"{how} ({result.stopped}{', see above' if result.failed else ''})"
    steps = count_of(result.total_steps, "step") + (f", {new_steps:,} of them" if trainer.info.segment else "")
    summary = (
        f"{ended}: {steps} in {result.seconds:,.1f} s ({per_second(new_steps / max(result.seconds, 1e-9))}), "
        f"{returns_line(run_table.overview())}, {cost(config, new_steps, nodes * result.seconds, energy_j)}"
    )
    onward = "" if trainer.lease.lost or not result.folder.is_dir() else _onward(result, new_steps, spent)
    if run_table.interrupted:
        lines += trainer.algorithm.interruption_lines()
    return "\n".join([*lines, *verdict, *result.faults, summary, f"metrics in {result.folder}{onward}"])


def _onward(result: TrainResult, new_steps: int, spent: bool) -> str:
    budget = result.config.run.total_steps
    code = result.config.code
    if not result.stopped and spent:
        return "" if new_steps else f"; all {budget:,} steps are done: raise --total-steps"
    if result.stopped and result.exit_code == EXIT_OK:
        return ""
    if any(provided(value) for _, value in code):
        return f"; continue with train(..., resume={str(result.folder)!r})"
    # A module is imported only if the command line names it.
    named = "".join(f" {option} {shlex.quote(value)}" for option, value in code)
    return f"; continue with --resume {shlex.quote(str(result.folder))}{named}"


def cost(config: TrainConfig, steps: int, node_s: float, energies_j: Sequence[float]) -> str:
    """Say what this segment's training has taken: node hours and, as far as it was measured, energy.

    Args:
        config: The run's settings.
        steps: The steps of this segment.
        node_s: Its seconds, times the number of nodes.
        energies_j: The joules that the GPUs and the processors have taken.
    """
    frames_per_step = kind_of(config.environment).traits.frames_per_step
    work, unit = (steps * frames_per_step, "frames") if frames_per_step else (steps, "steps")
    millions = work / 1e6
    parts = [f"{node_s / 3600:.3g} node hours"]
    for whose, energy_j in zip(("GPUs", "processors"), energies_j, strict=True):
        if energy_j > 0 and millions:
            parts.append(f"{energy_j / millions:,.0f} J of the {whose} per million {unit}")
    return ", ".join(parts)
