"""Connects simulators to a file of transitions."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.transitions import Transcriber
from gala_mpi.errors import ConfigError, UsageError, reaching
from gala_mpi.files import first_line
from gala_mpi.runs.comparable import describe_environment
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.private_values import concealed, key_for
from gala_mpi.runs.run_folder import holds_a_run
from gala_mpi.runs.transitions import FOLDER, Rows, TransitionFile
from gala_mpi.settings import TrainConfig

# A trajectory's number has its segment in the high bits, and its agent's place in the job in these.
AGENT_BITS = 32


def transcribe(config: TrainConfig, simulators: Simulators, segment: int, rank: int) -> Transcriber:
    """Have the simulators make transitions, from their next reset on. Raises UsageError.

    Args:
        config: The run's settings.
        simulators: The rank's simulators.
        segment: The number of this start, which goes into the numbers of the trajectories.
        rank: This rank, which does too.
    """
    traits = kind_of(config.environment).traits
    # Transitions have no form for stacked frames and lost lives.
    if traits.frames_per_step:
        raise ConfigError.because("record_transitions", f"not available for {traits.title}; leave it out")
    spaces = Spaces.of(simulators)
    if spaces.plain.described["spaces"] is None:
        raise UsageError("transitions cannot be stored: give the observation's Dict strings or integers as keys")
    first = (segment << AGENT_BITS) + rank * simulators.count
    simulators.transcriber = Transcriber(spaces.row, simulators.count, first)
    return simulators.transcriber


def record(config: TrainConfig, simulators: Simulators, folder: Path, segment: int, rank: int) -> TransitionFile:
    """Open a file for the transitions that `transcribe` has set up. The caller flushes and closes it.

    Args:
        config: The run's settings.
        simulators: The rank's simulators.
        folder: The folder of the run, or of the evaluation.
        segment: The number of this start.
        rank: This rank.

    Raises:
        UsageError: The file cannot be written.
    """
    assert simulators.transcriber is not None
    spaces = Spaces.of(simulators)
    settings = config.as_played().as_dict()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        environment = concealed(settings, key_for(folder, settings))["environment"]
        about = spaces.described | {"environment": describe_environment(environment)}
        file = TransitionFile(folder, segment, rank, spaces.row, about, flush_every_s=config.record.flush_every_s)
    except OSError as error:
        remedy = "free disk space, or choose another folder"
        raise UsageError(f"{folder / FOLDER} cannot be written ({first_line(error)}); {remedy}") from error
    simulators.transcriber.keep = file.append
    file.skipped = simulators.transcriber.skipped
    return file


def check_unused(folder: Path | None) -> None:
    """Raise ConfigError if an evaluation's transitions would mix with others there."""
    with reaching("record_transitions", str(folder)):
        if folder is not None and holds_a_run(folder):
            raise ConfigError.because("record_transitions", f"{folder} holds a run or transitions; choose a new folder")


def record_evaluation(config: TrainConfig, simulators: Simulators, folder: Path, rank: int) -> TransitionFile:
    """Record an evaluation's transitions from the next reset on, in a file that flushes itself.

    Args:
        config: The settings of the evaluated run.
        simulators: The rank's simulators.
        folder: The folder of --record-transitions.
        rank: This rank.

    Raises:
        UsageError: The transitions cannot be stored.
    """
    config = replace(config, environment=replace(config.environment, disturb=False))
    transcriber = transcribe(config, simulators, 0, rank)
    file = record(config, simulators, folder, 0, rank)

    def keep(rows: Rows) -> None:
        file.append(rows)
        file.flush_if_due()

    transcriber.keep = keep
    return file
