"""mpirun -n 1 python tests/support/programs/lifeline_properties.py [RANDOM CASES]

All ranks of some nodes, as in benchmarks/speed/roster.py, on a clock of its own. Whoever dies, the others end up
with exactly the dead as lost.
"""

from __future__ import annotations

import itertools
import logging
import random
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from gala_mpi.gossip.membership_rows import Slot, sealed

sys.path.insert(0, str(Path(__file__).parents[3] / "benchmarks" / "speed"))
from roster import TIMEOUT_S, Cluster, MembershipTable, module, standbys_among

PER_NODE = 5
UPDATE_S = TIMEOUT_S / 30


class Run:
    """Ranks that poll once an update, in any order. `may_hang`: as on a library where calls to the dead do."""

    def __init__(self, nodes: int, *, may_hang: bool, seed: int = 0) -> None:
        self._now_s, self._chance = 1_000.0, random.Random(seed)
        module.time = SimpleNamespace(monotonic=lambda: self._now_s, time=lambda: self._now_s)
        module.may_hang_on_the_dead = lambda: may_hang
        cluster = Cluster(nodes * PER_NODE, PER_NODE)
        self.tables = [cluster.roster(rank, delivers=True) for rank in range(cluster.size)]
        self.without((), timeouts=0.2)

    def updates(self, silent: Collection[int], timeouts: float) -> Iterator[list[MembershipTable]]:
        """The others' membership tables after each update, for so long."""
        others = [one for rank, one in enumerate(self.tables) if rank not in silent]
        for _ in range(int(timeouts * TIMEOUT_S / UPDATE_S)):
            self._now_s += UPDATE_S
            self._chance.shuffle(others)
            for membership in others:
                membership.poll()
            yield others

    def without(self, silent: Collection[int], timeouts: float = 2.0) -> set[int]:
        """Go on for so long; then the others have lost just those. Whom any of them had lost at any time."""
        ever = False
        for others in self.updates(silent, timeouts):
            ever = ever | np.any([membership.lost for membership in others], axis=0)
        for membership in others:
            assert np.flatnonzero(membership.lost).tolist() == sorted(silent), (
                sorted(silent),
                np.flatnonzero(membership.lost),
            )
        return set(np.flatnonzero(ever).tolist())

    def called(self) -> set[int]:
        """Who has ever been called."""
        return {rank for membership in self.tables for rank in membership._progress_thread.ends}


def standbys(*nodes: int) -> set[int]:
    return {PER_NODE * node + standby for node in nodes for standby in standbys_among(PER_NODE)}


def whole(*nodes: int) -> set[int]:
    return {PER_NODE * node + number for node in nodes for number in range(PER_NODE)}


def nodes_without_standbys_are_never_lost_and_standbys_may_come_back() -> None:
    for nodes, dead in (
        (2, standbys(0)),
        (2, standbys(0, 1)),
        (8, standbys(3)),
        (8, standbys(2, 3, 6)),
        (4, standbys(0, 1, 2, 3)),
    ):
        run = Run(nodes, may_hang=True)
        assert run.without(dead) == dead and not run.called() & dead, dead
        run.without((), timeouts=0.5)
        assert not any(call.wanted for membership in run.tables for call in membership._progress_thread.ends.values())


def standbys_call_nobody_who_is_dead() -> None:
    for dead in (set(), {0, 1}, whole(3), whole(2, 3, 4), whole(*range(1, 8))):
        run = Run(8, may_hang=True)
        assert run.without(dead) == dead and not run.called() & dead, dead
        assert len(dead) > PER_NODE or not run.called()


def a_search_that_hangs_is_not_repeated() -> None:
    """Rank 2 leads its node, calls a dead rank, and falls silent for that. Rank 4 is the last."""
    run, dead = Run(2, may_hang=True), standbys(0) | whole(1)
    run.without(standbys(0))
    known = set(run.tables[2]._progress_thread.ends)
    assert any(set(run.tables[2]._progress_thread.ends) > known for _ in run.updates(dead, timeouts=1.0))
    run.without(dead | {2})
    assert not run.tables[4]._progress_thread.ends


def a_rank_that_dies_before_it_searches_keeps_no_other_from_it() -> None:
    run = Run(2, may_hang=True)
    list(run.updates(standbys(0), timeouts=0.15))
    run.without(standbys(0) | {2})


def who_leads_again_calls_nobody_who_has_died_meanwhile() -> None:
    run = Run(2, may_hang=True)
    run.without(standbys(0))
    call = run.tables[2]._progress_thread.ends[PER_NODE]
    assert call.wanted
    run.without((), timeouts=0.5)
    run.without({PER_NODE})
    assert not any(call.wanted for _ in run.updates(standbys(0) | {PER_NODE}, timeouts=1.0))


def nodes_whose_neighbours_die_find_each_other() -> None:
    Run(6, may_hang=False).without(whole(1, 2, 4, 5))
    run = Run(6, may_hang=True)
    for dead in (whole(1, 2), whole(1, 2, 4, 5)):
        run.without(dead)


def a_node_without_standbys_comes_back_from_a_pause() -> None:
    run = Run(3, may_hang=True)
    for silent in (standbys(1), whole(1), standbys(1), standbys(1) | whole(0, 2), standbys(1)):
        run.without(silent)


def whoever_dies(cases: int) -> None:
    for seed in range(cases):
        chance = random.Random(seed)
        run, dead = Run(chance.randint(2, 9), may_hang=False, seed=seed), set()
        for share in (chance.choice([0.5, 0.7, 0.85]), 0.4):
            dead |= {rank for rank in range(len(run.tables)) if chance.random() < share}
            run.without(dead, timeouts=2.5)


def what_is_torn_is_not_taken() -> None:
    """Each word of the slot is of one call or of another."""
    calls = np.stack([sealed(np.full((1, 8), beat, np.int64)).view(np.int64) for beat in (1, 2)])
    for which in itertools.product((0, 1), repeat=9):
        words, rows = np.choose(which, calls), np.zeros((1, 8), np.int64)
        slot = Slot(words.view(np.uint8))
        assert slot.read(rows) == rows.any() == (len(set(which)) == 1)
        words[:] = calls[1]
        slot.read(rows)
        assert (rows == 2).all()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    nodes_without_standbys_are_never_lost_and_standbys_may_come_back()
    standbys_call_nobody_who_is_dead()
    a_search_that_hangs_is_not_repeated()
    a_rank_that_dies_before_it_searches_keeps_no_other_from_it()
    who_leads_again_calls_nobody_who_has_died_meanwhile()
    nodes_whose_neighbours_die_find_each_other()
    a_node_without_standbys_comes_back_from_a_pause()
    what_is_torn_is_not_taken()
    whoever_dies(int(sys.argv[1]) if sys.argv[1:] else 12)
