"""Moves a resume's starting point from the checkpoints to the last steps that are stored and count."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from gala_mpi.runs.checkpoint import LARGEST_COUNT
from gala_mpi.runs.resume import Resumption
from gala_mpi.runs.stored_steps import StoredProgress, with_records_since


def count_stored_steps(
    resumption: Resumption, stored: StoredProgress, folder: Path, rank: int, *, in_step: bool
) -> Resumption:
    """Move a resumption's counters on to the last stored step. Parameters and optimisers stay those of the checkpoints.

    Args:
        resumption: The checkpoints of this rank.
        stored: How far the stored transitions and metrics of all ranks go.
        folder: The run's folder.
        rank: This rank.
        in_step: Whether all ranks must get the same counts, as under all-reduce.
    """
    unsaved = stored.steps - sum(resumption.agent_steps)
    if unsaved > 0:
        each, rest = divmod(unsaved, len(resumption.agent_steps))
        if in_step:
            rest = 0
        steps = [count + each + (other < rest) for other, count in enumerate(resumption.agent_steps)]
        resumption = replace(resumption, agent_steps=steps, beyond_checkpoints=True)
    if stored.segment < resumption.segment:
        return resumption
    reached = [one.update for one in stored.ranks]
    own_update = reached[rank % len(reached)]
    update = max(resumption.learner.facts.update, max(reached) if in_step else own_update)
    facts = resumption.checkpoint.facts
    if resumption.own:
        facts = with_records_since(facts, folder, stored.segment, own_update)
    if resumption.current:
        facts = replace(facts, update=update)
    updates = _last_updates(resumption, stored)
    return replace(
        resumption,
        checkpoint=replace(resumption.checkpoint, facts=facts),
        learner=replace(resumption.learner, facts=replace(resumption.learner.facts, update=update)),
        updates=updates,
        beyond_checkpoints=resumption.beyond_checkpoints or updates != resumption.updates,
        time_s=max(resumption.time_s, *(one.time_s for one in stored.ranks)),
    )


def _last_updates(resumption: Resumption, stored: StoredProgress) -> list[int]:
    """Find for each rank of the last segment the update after which its rows are void."""
    saved = dict(enumerate(resumption.updates)) if stored.segment == resumption.segment else {}
    # Where a rank's metrics cannot be read now, none of its rows is declared void.
    return [max(one.update, saved.get(rank, 0)) if one.size else LARGEST_COUNT for rank, one in enumerate(stored.ranks)]
