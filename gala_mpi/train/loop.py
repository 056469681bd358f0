"""The training loop of one rank: rollout, learn, exchange, record."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from gala_mpi.learning.algorithms.noise import perturbed
from gala_mpi.train.parts.handover import RolloutAbandonedError
from gala_mpi.train.parts.preparation import take_process_back

if TYPE_CHECKING:
    from gala_mpi.learning.rollout.collector import Rollout
    from gala_mpi.train.trainer import Trainer


def run_loop(trainer: Trainer) -> None:
    """Train to the end of the budget, the time limit or a request to stop. Collective only under all-reduce."""
    stopping, exchange = trainer.stopping, trainer.rank.parts.exchange
    trainer.events.emit("on_start")
    trainer.saver.save_in_turn()
    with suppress(RolloutAbandonedError):
        while (progress := stopping.progress()) < 1 and not exchange.agree(stopping.wanted()):
            rollout = _update(trainer, progress)
            for episode in rollout.episodes:
                trainer.events.emit("on_episode", episode)
            trainer.events.emit("on_update")


def _update(trainer: Trainer, progress: float) -> Rollout:
    rank, saver = trainer.rank, trainer.saver
    position, learner = rank.position, rank.parts.learner
    position.update_began_s, row_due = position.now_s(), saver.row_due()
    # The last update gets a row too, and any near the end of the budget may be that one.
    measure = row_due or progress >= trainer.near_the_end
    learner.share = rank.parts.exchange.share
    learner.begin(progress, measure=measure)
    stream = rank.config.run.seed, trainer.state.rank, position.update
    with perturbed(rank.parts.flat.data, rank.config.learner.parameter_noise, stream) as position.noise:
        try:
            rollout = _collect(trainer)
            position.learning = True
            position.losses = learner.update(rollout, trainer.stopping.progress(), measure=measure)
        finally:
            position.noise = None
    position.update += 1
    position.agent_steps += rollout.rewards.numel()
    saver.note_episodes([episode for episode in rollout.episodes if not episode.broken])
    try:
        trainer.mixer.after_update()
    finally:
        saver.note_update(position.losses)
    position.learning = False
    saver.after_update(row_due=row_due)
    return rollout


def _collect(trainer: Trainer) -> Rollout:
    rank = trainer.rank
    rank.parts.stopwatch.lap("status")
    try:
        with trainer.step_limit:
            return rank.parts.collector.collect()
    finally:
        take_process_back()
