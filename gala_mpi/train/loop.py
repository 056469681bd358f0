"""The training loop of one rank: rollout, learn, exchange, record."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gala_mpi.learning.algorithms.noise import perturbed
from gala_mpi.train.coordination.handover import RolloutAbandonedError

if TYPE_CHECKING:
    from gala_mpi.learning.algorithms.base import Update
    from gala_mpi.train.trainer import Trainer


def run_loop(trainer: Trainer) -> None:
    """Train to the end of the budget, the time limit or a request to stop. Collective only under all-reduce."""
    stopping, exchange, algorithm = trainer.stopping, trainer.rank.parts.exchange, trainer.rank.parts.algorithm
    trainer.events.emit("on_start")
    trainer.saver.save_in_turn()
    try:
        while (progress := stopping.progress()) < 1 or algorithm.behind:
            if stopping.covered() or exchange.agree(stopping.wanted()) or stopping.before_training:
                break
            for episode in _update(trainer, progress).episodes:
                trainer.events.emit("on_episode", episode)
            trainer.events.emit("on_update")
    except RolloutAbandonedError:
        trainer.note_interruption()
        for episode in trainer.tally.episodes:
            trainer.events.emit("on_episode", episode)
    if last := algorithm.finish():
        _count(trainer, last)
        trainer.saver.note_update(last.metrics)
        trainer.rank.parts.run_table.report(trainer.rank.position.agent_steps, exchange.counters.staleness)
        for episode in last.episodes:
            trainer.events.emit("on_episode", episode)


def _count(trainer: Trainer, update: Update) -> None:
    trainer.tally.finish_update(update.steps, update.episodes)
    trainer.rank.position.metrics = update.metrics


def _update(trainer: Trainer, progress: float) -> Update:
    rank, saver = trainer.rank, trainer.saver
    position, algorithm = rank.position, rank.parts.algorithm
    row_due = saver.row_due()
    position.update_began_s = position.now_s()
    # The last update gets a row too, and any near the end of the budget may be that one.
    measure = row_due or progress >= trainer.near_the_end
    stream = rank.config.run.seed, trainer.state.rank, position.update
    with perturbed(rank.parts.flat.data, rank.config.learner.parameter_noise, stream) as position.noise:
        try:
            position.learning = True
            update = algorithm.advance(progress, measure=measure)
        finally:
            position.noise = None
    _count(trainer, update)
    try:
        if trainer.mixer.after_update():
            algorithm.forget()
    finally:
        saver.note_update(update.metrics)
    position.learning = False
    saver.after_update(row_due=row_due)
    trainer.poll()
    return update
