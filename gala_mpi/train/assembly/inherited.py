"""--init-from for a learner that has a model of the plant: what the trained run's model was made of."""

from __future__ import annotations

import logging
from pathlib import Path

from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.parameters import newest_checkpoint
from gala_mpi.learning.algorithms.base import Inherited
from gala_mpi.runs.datasets.loading import joined, load, run_of
from gala_mpi.runs.datasets.spaces import Spaces
from gala_mpi.runs.resume import Resumption
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for

log = logging.getLogger(__name__)


def load_inherited(
    config: TrainConfig, spaces: Spaces, resumption: Resumption | None
) -> tuple[Inherited | None, list[str]]:
    """Load the data of --init-from's model of the plant, if the algorithm has one, and return it with a line on it.

    What cannot be read is a warning.
    """
    source = config.run.init_from
    most = spec_for(config.learner.algorithm).inherited_transitions
    if source is None or not most:
        return None, []
    # An --init-from that is new at a resume has no effect.
    if resumption and resumption.learner.facts.config["run"].get("init_from") != str(source):
        return None, []
    is_replayed = any(run_of(Path(other)).resolve() == source.resolve() for other in config.run.replay_from)
    try:
        rows = joined([], spaces) if is_replayed else load(source, spaces, most)[0]
        state = {} if resumption else newest_checkpoint(source).tensors
    except ConfigError as error:
        reason = str(error).partition(": ")[2].partition(";")[0]
        log.warning("--init-from: the model is fitted to this run's steps alone (%s)", reason)
        return None, []
    line = f"model: continues that of {source}"
    if len(rows):
        line += f", and keeps up to {len(rows):,} of its transitions while they improve the predictions"
    return Inherited(rows, state), [line]
