"""Under --algorithm auto, SAC goes on from the transitions of a model-based learner that fails.

Rank 0 judges, and asks all ranks to stop. They then resume the run together, in a new segment with SAC's
settings. Counters and transitions go on, and the networks are new. docs/results/suite.md has the scores.

The budget and the options that the user gave stay. SAC ignores the model's history, unless --history or --disturb was
given. The model-based policy is kept as the best checkpoint until SAC has a better one. With --eval-every that is the
best evaluated one, or the last one if none has been evaluated yet. Callbacks see one run, with one start and one end.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from typing import cast

import numpy as np

from gala_mpi.envs.spaces import Array
from gala_mpi.learning.off_policy import OffPolicy
from gala_mpi.runs.trend import LEAST_EPISODES, Sample, Trend, best_before_fall, trend
from gala_mpi.settings.algorithms import MODEL_BASED, SAC, spec_for
from gala_mpi.settings.config import PAIRS, SourcedSettings
from gala_mpi.settings.files import load_preset
from gala_mpi.settings.schema import flat_values
from gala_mpi.train.callbacks import Callback, TrainingState
from gala_mpi.train.configure import Resolution
from gala_mpi.train.result import TrainResult
from gala_mpi.train.trainer import Trainer

# The model gets this share of the budget and these steps in any case. SAC needs what is left after the last share.
FIRST_SHARE = 0.2
LEAST_STEPS = 400
LAST_SHARE = 0.5
# Of the rewards that the model predicts for unseen steps, in standard deviations of the rewards.
LARGE_REWARD_ERROR = 0.5
# A model still improves if twice the steps leave less than this share of its sensors' error.
IMPROVED_SHARE = 0.8
# Errors from before a resume are not known. Until the steps have grown by this factor since, the model improves.
LEAST_GROWTH = 1.25
# The real rewards are compared in this number of successive parts.
PARTS = 4


class HandOver(Callback):
    """Asks for the hand-over if the model predicts badly, no longer improves, and the real rewards bear that out.

    No one of these is enough: a policy often learns in a poor model, and some plants show a gain only late.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._replay = cast(OffPolicy, trainer.algorithm).replay
        # For each test of the model: the transitions that it had, and the error of its sensors.
        self._tests: list[tuple[int, float]] = []

    def on_update(self, state: TrainingState) -> None:
        """Judge the learner after each new test of its model."""
        trainer = self._trainer
        error = trainer.position.metrics.get("sensor_error")
        if error is None or (self._tests and self._tests[-1][1] == error):
            return
        self._tests.append((self._replay.added, float(error)))
        with trainer.lock.held():
            if not self._may_hand_over(state) or not (failure := self._find_failure()):
                return
            is_evaluated = state.config.run.eval_every is not None and math.isfinite(trainer.checkpointer.best_return)
            if not is_evaluated and math.isfinite(state.mean_return):
                # SAC may yet do worse.
                with trainer.deadlines.files():
                    trainer.checkpointer.keep_if_best(
                        trainer.checkpointer.snapshot(trainer.position), state.mean_return
                    )
            trainer.stop_rule.hand_over(f"SAC goes on after {state.total_steps:,} steps, because {failure}")

    def _may_hand_over(self, state: TrainingState) -> bool:
        trainer = self._trainer
        run_table = trainer.peers.run_table
        # A new segment needs all ranks.
        if state.rank or run_table.lost or run_table.stop_requested:
            return False
        if state.total_steps * state.config.sharing(state.size) < LEAST_STEPS * state.size:
            return False
        of_time = (state.time_s - trainer.position.start.time_s) / (state.config.run.time_limit_s or math.inf)
        return FIRST_SHARE <= max(trainer.stop_rule.spent_fraction(), of_time) <= LAST_SHARE

    def _find_failure(self) -> str | None:
        reward_error = float(self._trainer.position.metrics["reward_error"])
        if reward_error < LARGE_REWARD_ERROR or is_improving(self._tests):
            return None
        rows, _ = self._replay.newest(len(self._replay) - self._replay.pinned)
        if not (course := describe_stall(rows["reward"])):
            return None
        return (
            f"the model misses the rewards by {reward_error:.2f} deviations and no longer improves, and they {course}"
        )


def is_improving(tests: list[tuple[int, float]]) -> bool:
    """Return whether a model's error falls with its data, given the transitions and the error at each test."""
    steps, error = tests[-1]
    earlier_steps, earlier_error = next((test for test in reversed(tests) if 2 * test[0] <= steps), tests[0])
    growth = steps / earlier_steps
    return growth < LEAST_GROWTH or error < earlier_error * math.pow(IMPROVED_SHARE, math.log2(growth))


def describe_stall(rewards: Array) -> str | None:
    """Say that successive rewards (n,) have fallen or have not risen. Return None if they have risen, or are few.

    Stretches of steps take the place of episodes, of which a small budget may have only one or two.
    """
    if len(rewards) < PARTS * LEAST_EPISODES:
        return None
    means = [float(stretch.mean()) for stretch in np.array_split(rewards, PARTS * LEAST_EPISODES)]
    samples = [Sample.from_returns(part.tolist()) for part in np.array_split(means, PARTS)]
    if best_before_fall(samples):
        return "have fallen"
    # A quick rise lies within the first part, where it would pass for noise. So the first stretch is also judged alone,
    # by the noise of the later ones.
    later = Sample.from_returns(means[len(means) // 2 :])
    start = Sample(1, means[0], later.deviation)
    return None if Trend.RISING in (trend(samples[0], samples[-1]), trend(start, later)) else "have not risen"


def settings_for_sac(result: TrainResult, given: Collection[str]) -> Resolution:
    """Return the settings that resume a run with SAC's preset, for what is left of its budget and time.

    The environment stays as it is, so that the transitions fit. So does what the user has chosen.

    Args:
        result: How the model-based learner has ended.
        given: The names of the settings that the user has given in this start.
    """
    config = result.config
    own = flat_values(config)
    before, after = (flat_values(load_preset(spec_for(name).preset)) for name in (MODEL_BASED, SAC))
    chosen = {name for name in own if name in given or own[name] != before[name]}
    chosen.update(*(pair for pair in PAIRS.items() if not chosen.isdisjoint(pair)))
    # The statistics of observations are no longer left to the spaces.
    chosen |= {"from_spaces", "normalise_observations"}
    names = {*vars(config.policy), *vars(config.learner)} - chosen

    limit_s = config.run.time_limit_s
    # With a limit that has passed meanwhile, the segment ends at once.
    left_s = limit_s and max(limit_s - result.seconds, math.ulp(limit_s))
    run = replace(config.run, preset=after["preset"], resume=result.folder, time_limit_s=left_s)
    # SAC learns far more slowly from the long window of the model. It keeps one that was asked for, as by --disturb.
    run = replace(run, ignores_history=chosen.isdisjoint(("history", "disturb")))
    settings = SourcedSettings()
    settings.values = own | flat_values(run) | {name: after[name] for name in names} | {"algorithm": SAC, "out": None}
    return Resolution(settings, config)
