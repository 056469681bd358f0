"""When a rank exchanges: after each update, and within one where the algorithm asks for it. Local under gossip."""

from __future__ import annotations

import os
from contextlib import nullcontext

from gala_mpi.train.control.pacing import MixPacer
from gala_mpi.train.coordination.cores import shares_cores
from gala_mpi.train.rank import Rank

STUCK = "the exchange: the MPI library has not returned"


class Mixer:
    """Making it is collective. Its methods return whether parameters that were not finite have been replaced."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._parts, self._position = rank, rank.parts, rank.position
        self._pacer = MixPacer()
        self._shares_cores = shares_cores(rank.setup.comm)
        # Within a node a mix calls nothing that could block, and a deadline would take a fifth of its time.
        near = (
            all(rank.progress_thread.near(0, other) for other in range(rank.setup.comm.size))
            and rank.parts.flat.data.is_cpu
        )
        self.limit = nullcontext() if near else rank.limit(STUCK)

    def after_update(self) -> bool:
        """One step of the exchange, and what the others are to know of this rank."""
        parts, position = self._parts, self._position
        with self._rank.limit(STUCK):
            # The bookkeeping since the optimiser's step can take as long as the exchange of a small network.
            parts.stopwatch.lap("status")
            adopted = self._step()
            parts.run_table.report(position.agent_steps, parts.exchange.counters.staleness)
            parts.stopwatch.lap("status")
        return adopted

    def within_rollout(self) -> bool:
        """One step of the exchange, unless mixing takes too much of the time."""
        # A bound on staleness is converted to mixes, so none may be left out.
        if not self._pacer.due() and self._rank.config.exchange.max_staleness is None:
            return False
        counters, position = self._parts.exchange.counters, self._position
        before_s = counters.exchange_s - counters.wait_s
        noise, position.noise = position.noise, None
        if noise is not None:
            self._parts.flat.data.sub_(noise)
        try:
            with self.limit:
                adopted = self._step()
        finally:
            if noise is not None:
                self._parts.flat.data.add_(noise)
            position.noise = noise
        self._pacer.note(counters.exchange_s - counters.wait_s - before_s)
        if self._shares_cores:
            # Else a rank takes a whole time slice of steps, in which its neighbours send nothing.
            os.sched_yield()
        return adopted

    def _step(self) -> bool:
        self._rank.handover.waiting = True
        adopted = self._parts.exchange.step(self._position.agent_steps)
        self._parts.stopwatch.lap("exchange")
        self._rank.handover.waiting = False
        return adopted
