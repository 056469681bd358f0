"""--init-from: a new run takes a trained policy and its statistics. Optimiser, counters and schedules start anew."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.layout import adopt
from gala_mpi.envs.spaces import Observations
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.parameters import AUTO, Learned, find
from gala_mpi.gossip.moments import Moments
from gala_mpi.gossip.parameters import FlatParameters
from gala_mpi.learning.pixels.frames import pixels_of
from gala_mpi.learning.policies.normalisation import reward_columns
from gala_mpi.mpi.collective import on_first_rank
from gala_mpi.runs.checkpoint import FOLDER
from gala_mpi.runs.comparable import TASK
from gala_mpi.runs.run_folder import RunInfo, trained_config
from gala_mpi.runs.spaces_file import read_spaces
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.resolve import check_meaning
from gala_mpi.user_code import is_nameless

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

LOG_STD = "distribution.log_std"
SETTING = "init_from"
REMEDY = "use the same spaces and network"
log = logging.getLogger(__name__)


def adopt_layout(config: TrainConfig, comm: Intracomm, info: RunInfo, simulators: Simulators) -> None:
    """Give rank 0, which the others follow, the order of Dict keys that the run of --init-from has. Collective.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        info: The run's folder and segment.
        simulators: This rank's simulators.
    """
    if (source := config.run.init_from) is None:
        return

    def arrange() -> None:
        resumes = info.segment and (info.folder / FOLDER).exists()
        if not resumes and (layout := read_spaces(source)):
            for warning in adopt(simulators, config.environment, layout, str(source)):
                log.warning("%s", warning)

    on_first_rank(comm, arrange)


def warm_start(
    config: TrainConfig, comm: Intracomm, flat: FlatParameters, moments: Moments, observations: Observations
) -> list[str]:
    """Load the policy of --init-from that `eval` would take, with its statistics, and return lines on it. Collective.

    The optimiser, the counters and the schedules start anew.

    Args:
        config: The run's settings.
        comm: The ranks that learn.
        flat: The parameters to overwrite.
        moments: The running statistics to overwrite.
        observations: The policy's observation space.

    Raises:
        ConfigError: On all ranks, if that policy does not fit this run.
    """
    if (source := config.run.init_from) is None:
        return []
    # One rank reads: the other run may still be training.
    trained, learned = on_first_rank(comm, lambda: _read(source))
    check_meaning(config, trained)
    views = flat.by_name(flat.data)
    for name in {**views, **learned.tensors}:
        here, there = (
            f"of shape {tuple(of[name].shape)}" if name in of else "absent" for of in (views, learned.tensors)
        )
        if here != there:
            raise ConfigError.because(SETTING, f"the tensor {name} is {there} in {source}, but {here} here; {REMEDY}")
        views[name].copy_(torch.from_numpy(learned.tensors[name]))
    theirs = _by_kind(trained, learned.moments, observations)
    for kind, own in _by_kind(config, moments, observations).items():
        if own.shape == theirs[kind].shape:
            own[:] = theirs[kind]
        elif kind in ("observations", "frames"):
            raise ConfigError.because(SETTING, f"the tensor moments in {source} is of other {kind}; {REMEDY}")
    lines = [f"starts from {source} ({learned.name}, update {learned.update:,}), with its network and normalisation"]
    if LOG_STD in views and _explores_anew(config, trained):
        views[LOG_STD].clamp_(min=config.policy.initial_log_std)
        lines += ["the environment may differ, so the noise of actions is raised to --initial-log-std"]
    return lines


def _explores_anew(config: TrainConfig, trained: TrainConfig) -> bool:
    """Return whether to raise the noise. A run with centred rewards ends with too little to find another optimum."""
    here = vars(config.environment)
    there = vars(trained.environment)
    differs = any(here[name] != there[name] for name in TASK if name != "max_episode_steps")
    return trained.learner.centre_rewards and (differs or any(map(is_nameless, (here["env"], *here["wrapper"]))))


def _read(source: Path) -> tuple[TrainConfig, Learned]:
    trained = trained_config(source, SETTING)
    try:
        return trained, find(source, [AUTO], trained)[0]
    except ConfigError as error:
        raise ConfigError.because(SETTING, str(error).partition(": ")[2]) from error


def _by_kind(config: TrainConfig, moments: Moments, observations: Observations) -> dict[str, Moments]:
    """Split the columns of the statistics into views by what they normalise."""
    observation_columns = len(observations.numbers) * config.learner.normalise_observations
    return_columns = reward_columns(config.learner.normalise_rewards, config.learner.centre_rewards)
    ends = np.cumsum([observation_columns, return_columns, pixels_of(config.environment, observations)])
    return dict(zip(("observations", "returns", "frames", "layers"), np.split(moments, ends, axis=1), strict=True))
