"""Whether evaluations during training run on the simulators of training (--eval-simulators)."""

from __future__ import annotations

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import ConfigError
from gala_mpi.settings import TrainConfig


def evaluates_on_own(config: TrainConfig, ranks: int) -> bool:
    """Return whether the learning `ranks` evaluate on their own simulators. Raises ConfigError."""
    run = config.run
    if run.eval_every is None or run.eval_simulators == "new":
        return False
    reason = _why_not_on_own(config, ranks)
    if run.eval_simulators == "auto":
        kind = kind_of(config.environment)
        return reason is None and config.environment.is_task_file and not kind.describe().holds_out
    if reason:
        raise ConfigError.because("eval_simulators", f"{reason}, or --eval-simulators new")
    return True


def _why_not_on_own(config: TrainConfig, ranks: int) -> str | None:
    """Return why evaluations cannot run on the simulators of training, with the remedy."""
    if (count := config.environment.simulators) > 1:
        return f"own needs one simulator a rank, as the others would stand still, not {count}; give --simulators 1"
    if ranks > 1 and config.exchange.exchange == "allreduce":
        return "under all-reduce all ranks would wait for each one that evaluates; give --exchange gossip"
    if ranks > 1 and config.exchange.exchange == "gossip" and config.exchange.max_staleness is not None:
        return "under --max-staleness ranks would wait for one that evaluates; give no such bound"
    return None
