"""--eval-simulators: whether evaluations during training are played on the simulators of training. Local."""

from __future__ import annotations

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import ConfigError
from gala_mpi.settings import TrainConfig


def evaluates_on_own(config: TrainConfig, ranks: int) -> bool:
    """Whether a job of so many learning ranks does. Raises ConfigError if it is told to, and cannot."""
    run = config.run
    if run.eval_every is None or run.eval_simulators == "new":
        return False
    obstacle = _obstacle(config, ranks)
    if run.eval_simulators == "auto":
        kind = kind_of(config.environment)
        return obstacle is None and config.environment.is_task_file and not kind.holds_out
    if obstacle:
        raise ConfigError.because("eval_simulators", f"{obstacle}, or --eval-simulators new")
    return True


def _obstacle(config: TrainConfig, ranks: int) -> str | None:
    """A cause, and its remedy."""
    if (count := config.environment.simulators) > 1:
        return f"own needs one simulator a rank, as the others would stand still, not {count}; give --simulators 1"
    if ranks > 1 and config.exchange.exchange == "allreduce":
        return "under all-reduce all ranks would wait for each one that evaluates; give --exchange gossip"
    if ranks > 1 and config.exchange.exchange == "gossip" and config.exchange.max_staleness is not None:
        return "under --max-staleness ranks would wait for one that evaluates; give no such bound"
    return None
