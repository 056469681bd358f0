"""Whether a run has ended below its best, or below a baseline that `eval` has stored in its folder.

The evidence is that of --eval-every, or else the training episodes of `stages`.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from gala_mpi.envs.kinds.kind import training_conditions
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.choice import choose
from gala_mpi.files import first_line, read_file
from gala_mpi.runs.comparable import environment_of
from gala_mpi.runs.comparisons import COMPARISONS_FILE, Comparison, read_comparisons
from gala_mpi.runs.fall import FALL_FILE, Ending, write_ending
from gala_mpi.runs.run_folder import RunInfo, config_file
from gala_mpi.runs.trend import LEAST_EPISODES, Sample, Trend, best_before_fall, trend
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.files import CONFIG_BYTES, read_config
from gala_mpi.train.evaluation.stages import ReturnStages
from gala_mpi.train.result import TrainResult
from gala_mpi.units import count_of

log = logging.getLogger(__name__)


def merged_stages(sums: npt.NDArray[np.float64], least: int) -> list[Sample]:
    """Merge the stages of `sums` (stages, C, 3), from the last one back, until each has the `least` episodes.

    The C conditions count alike, however many of their episodes have ended. Each needs two.
    """
    samples: list[Sample] = []
    filled = np.flatnonzero(sums[..., 0].sum(1)).tolist()
    merged: list[int] = []
    for stage in reversed(filled):
        merged.append(stage)
        counts, totals, squares = sums[merged].sum(0).T
        episodes = round(counts.sum())
        if episodes >= least and counts.min() >= 2:
            variances = np.maximum(squares - totals**2 / counts, 0) / (counts - 1)
            deviation = math.sqrt(episodes * np.mean(variances / counts) / len(counts))
            samples.insert(0, Sample(episodes, float(np.mean(totals / counts)), deviation, (stage + merged[0]) // 2))
            merged = []
    return samples


def conclude(
    result: TrainResult, info: RunInfo, *, stages: ReturnStages, sums: npt.NDArray[np.float64], ranks: int, update: int
) -> list[str]:
    """Judge the run, store the verdict, and return the lines that tell it. Only the logging rank calls this.

    If the run has fallen, the policy of its best stage becomes the best checkpoint, unless that has a higher return.

    Args:
        result: How the run has ended.
        info: The run's folder and id.
        stages: Has this rank's policy of each stage.
        sums: The sum of `ReturnStages.sums` over all ranks.
        ranks: The number of ranks that learn.
        update: This rank's last update.
    """
    config = result.config
    # Ranks that share nothing have no common policy, and `eval` takes their best one anyway.
    if result.faults or config.exchange.exchange == "none":
        return []
    if config.run.eval_every is None:
        samples = merged_stages(sums, max(LEAST_EPISODES, ranks * config.environment.simulators))
        kind = "training episode"
    else:
        samples = [Sample.from_returns(score.returns, index) for index, score in enumerate(result.evaluations)]
        kind = "evaluation episode"
    if not samples:
        return []

    last = samples[-1]
    ending = f"mean return {last.mean:.4g} over the last {count_of(last.episodes, kind)}"
    lines = []
    # Without evaluations, an earlier best may be of the conditions that rank 0 has.
    if stages.earlier_best > -math.inf and (config.run.eval_every is not None or sums.shape[1] == 1):
        samples.insert(0, replace(last, mean=stages.earlier_best, index=-1))
    best = best_before_fall(samples)
    try:
        write_ending(info.folder, info.run_id, Ending(update, has_fallen=best is not None, last_return=last.mean))
    except OSError as error:
        log.warning("%s cannot be written (%s); free disk space", info.folder / FALL_FILE, first_line(error))
    if best:
        when = _keep_best(result, stages, best)
        is_kept = choose(info.folder).is_best
        outcome = "eval and export take the best policy" if is_kept else "no better trained policy is stored"
        lines.append(f"below its best: {ending}, but {best.mean:.4g} {when}; {outcome}")

    baseline = max(_known_baselines(config, info), key=lambda known: known.baseline_return, default=None)
    if baseline is None:
        return lines
    reference = replace(last, mean=baseline.baseline_return, episodes=max(baseline.episodes, 1))
    if not is_like_eval(config):
        reason = "the run's episodes have other starts, conditions or disturbances than those of eval"
        lines.append(f"not compared with the baseline {baseline.baseline}: {reason}; repeat gala-mpi eval")
    elif trend(reference, last) is Trend.FALLING:
        advice = f"use {baseline.baseline}, unless gala-mpi eval finds the policy better"
        lines.append(f"below a baseline: {ending}, but {baseline.baseline_return:.4g} in {COMPARISONS_FILE}; {advice}")
    return lines


def _keep_best(result: TrainResult, stages: ReturnStages, best: Sample) -> str:
    """Offer the policy of the `best` sample as the best checkpoint, and say when the run had that return."""
    if best.index < 0:
        return "before the resume"
    if result.config.run.eval_every is not None:
        return f"after {count_of(result.evaluations[best.index].total_steps, 'step')}"
    steps = stages.keep_policy(best)
    return "earlier" if steps is None else f"after {count_of(steps, 'step')}"


def is_like_eval(config: TrainConfig) -> bool:
    """Return whether the run's own episodes compare with those of `eval`: undisturbed, held out, and in one
    condition.
    """
    kind = kind_of(config.environment)
    is_training = config.run.eval_every is None
    if is_training and config.as_played().environment.disturb:
        return False
    if kind.describe().holds_out and (is_training or config.run.eval_simulators == "own"):
        return False
    return len(training_conditions(kind)) == 1


def _known_baselines(config: TrainConfig, info: RunInfo) -> list[Comparison]:
    """Read the baselines that `eval` has run in this environment. There are none if a resume has changed it."""
    try:
        baselines = [one for one in read_comparisons(info.folder, info.run_id) if not one.changes]
        for segment in range(info.segment) if baselines else ():
            text = read_file(config_file(info.folder, segment), CONFIG_BYTES).decode()
            earlier = read_config(text, "resume", str(info.folder))
            if environment_of(earlier.as_dict()) != environment_of(config.as_dict()):
                return []
    except (OSError, ValueError, ConfigError) as error:
        log.warning("the run is not compared with the baselines in %s (%s)", COMPARISONS_FILE, first_line(error))
        return []
    return baselines
