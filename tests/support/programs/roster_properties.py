"""The membership table on ranks of pretended nodes: mpirun -n 10 python roster_properties.py WHAT

With a VARIANT if there is to be one. All ranks are on one host; each five of them are taken for a node, which share
memory, and send messages to others. The first, the second and the fourth of each are standbys.

whole:   ranks write rows of equal words as fast as they can, and all must be whole, and never go back; then they
         finish, and every rank must know every last word. Windows are as large as preflight is told
silent:  the leader of a node does not poll until it is lost, and nobody else may be; then it comes back

Variants: `slow` writers pause in the midst of a row; `two-leaders`: all standbys lead at all times; `two`: the leader
and the next standby are silent; `all`: all standbys of all nodes are; `stuck`: the leader polls, but its progress
thread does not come back from MPI; `torn` (wrong): slow, and readers do not look again; `backwards` (wrong): rows are
merged whatever their beat.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import numpy as np
from mpi4py import MPI

from gala_mpi.gossip import membership as module
from gala_mpi.gossip.delivery import ProgressThread
from gala_mpi.gossip.membership import MembershipTable, membership_bytes
from gala_mpi.gossip.membership_rows import HEARTBEAT, Rows, SharedRows
from gala_mpi.gossip.membership_rules import ROW_BYTES, standbys_among
from gala_mpi.mpi.waiting import wait_until

PER_NODE = 5
ENOUGH = 100
DEADLINE_S = 240
# While ranks wait for a timeout. A run polls less often still.
POLL_EVERY_S = 0.02
world = MPI.COMM_WORLD


class WritesSlowly(SharedRows):
    """As it should be, but with a pause that readers find."""

    def write(self, row: Rows) -> None:
        place, beat = ROW_BYTES * self._window.rank, int(row[HEARTBEAT])
        self._window.swap(0, place, -1 - beat)
        self._window.sync()
        self._local[self._window.rank, 1:4] = row[1:4]
        time.sleep(200e-6)
        self._local[self._window.rank, 4:] = row[4:]
        self._window.sync()
        self._window.swap(0, place, beat + 1)
        row[HEARTBEAT] = beat + 1


class DoesNotLookAgain(WritesSlowly):
    """Wrong: takes what it reads."""

    def read(self, rows: Rows) -> None:
        found = self._local.copy()
        found[:, HEARTBEAT] = np.maximum(found[:, HEARTBEAT], -1 - found[:, HEARTBEAT])
        newer = found[:, HEARTBEAT] > rows[self._here, HEARTBEAT]
        rows[self._here[newer]] = found[newer]


def takes_whatever_comes(rows: Rows, found: Rows) -> bool:
    """Wrong: an old row replaces a newer one."""
    others = np.arange(len(rows)) != world.rank
    rows[others] = found[others]
    return True


def all_standbys_lead(membership: MembershipTable) -> bool:
    return membership._is_standby


def make(variant: str, timeout_s: float) -> tuple[MembershipTable, ProgressThread]:
    if variant in ("slow", "torn"):
        module.SharedRows = WritesSlowly if variant == "slow" else DoesNotLookAgain
    elif variant == "backwards":
        module.merge = takes_whatever_comes
    elif variant == "two-leaders":
        MembershipTable._leads = all_standbys_lead
    progress_thread = ProgressThread(world, "inline")
    progress_thread.leaders = [rank - rank % PER_NODE for rank in range(world.size)]
    return MembershipTable(world, progress_thread, timeout_s), progress_thread


def check(rows: Rows, before: Rows) -> None:
    """No row is torn, and none goes back."""
    words = rows[:, 2:]
    assert (words == words[:, :1]).all(), f"torn: {rows.tolist()}"
    assert (rows >= before).all(), f"back: {before.tolist()} then {rows.tolist()}"
    before[:] = rows


def poll_until(membership: MembershipTable, done: Callable[[], bool]) -> None:
    """Poll again and again."""

    def look() -> bool:
        membership.poll()
        time.sleep(POLL_EVERY_S)
        return done()

    assert wait_until(look, DEADLINE_S), membership.rows.tolist()


def end(membership: MembershipTable, progress_thread: ProgressThread) -> None:
    """Finish, and meet the others."""
    membership.finish()
    poll_until(membership, lambda: bool(membership.gone.all()))
    membership.meet()
    poll_until(membership, world.Ibarrier().Test)
    assert not membership.lost.any()
    progress_thread.free()
    membership.free()


def whole(variant: str) -> None:
    membership, progress_thread = make(variant, 60.0)
    windows = [membership._window, membership._fallback._window, *membership._mailboxes._windows]
    assert sum(len(window._memory) for window in windows) == membership_bytes(world.rank, progress_thread.leaders)
    before, count = membership.rows.copy(), 0
    # The deadline is for each step of the row that is furthest behind.
    reached, deadline = 0, time.monotonic() + DEADLINE_S
    while membership.rows[:, 2].min() < ENOUGH or count < 10 * ENOUGH:
        if (least := membership.rows[:, 2].min()) > reached:
            reached, deadline = least, time.monotonic() + DEADLINE_S
        assert time.monotonic() < deadline, membership.rows.tolist()
        count += 1
        membership.mine[2:] = count
        membership.poll()
        check(membership.rows, before)
    # Until others have come here too they need what this rank passes on.
    poll_until(membership, world.Ibarrier().Test)
    changes = membership.version
    last = np.array(world.allgather(count))
    end(membership, progress_thread)
    assert (membership.rows[:, 2:] == last[:, None]).all(), (membership.rows.tolist(), last)
    assert changes == 0 < membership.version <= world.size


def silent(variant: str) -> None:
    membership, progress_thread = make(variant, 12.0)
    standbys = [rank for rank in range(world.size) if rank % PER_NODE in standbys_among(PER_NODE)]
    victims = {"two": standbys[:2], "all": standbys}.get(variant, standbys[:1])
    poll_until(membership, lambda: bool((membership.rows[:, HEARTBEAT] > 0).all()))
    poll_until(membership, world.Ibarrier().Test)
    if world.rank in victims and variant == "stuck":
        ProgressThread.stuck_s, membership._send, membership._take = 1e9, lambda nodes: None, lambda: None
        poll_until(membership, world.Ibarrier().Test)
        assert not membership.lost.any()
        ProgressThread.stuck_s = 0.0
        del membership._send, membership._take
    elif world.rank in victims:
        others_are_done = world.Ibarrier()
        assert wait_until(lambda: time.sleep(POLL_EVERY_S) or others_are_done.Test(), DEADLINE_S)
        # It was not looking itself, so it misses nobody.
        membership.poll()
        assert not membership.lost.any()
    else:
        poll_until(membership, lambda: bool(membership.lost[victims].all()))
        assert membership.lost.nonzero()[0].tolist() == victims and membership.gone[victims].all()
        assert 1 <= membership.version <= len(victims)
        poll_until(membership, world.Ibarrier().Test)
    poll_until(membership, lambda: not membership.lost.any())
    end(membership, progress_thread)


what, variant = sys.argv[1], (*sys.argv[2:], "")[0]
try:
    {"whole": whole, "silent": silent}[what](variant)
except AssertionError as error:
    print(f"[{world.rank}] {error!r}", file=sys.stderr, flush=True)
    world.Abort(1)
if world.rank == 0:
    print("as promised")
