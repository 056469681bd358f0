"""Gossip of a user who has started MPI: across_hosts.py COMPONENT CASE. Every wait is for messages."""

import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
from mpi4py import MPI

from gala_mpi import Gossip, NodeGossip
from gala_mpi.gossip.membership_rows import HEARTBEAT
from gala_mpi.mpi import window as openmpi
from gala_mpi.mpi.waiting import wait_until
from gala_mpi.mpi.window import Window

world = MPI.COMM_WORLD
DEADLINE_S = 120
# The lowest rank of the second host.
VICTIM = 2
PIDS = world.allgather(os.getpid())
healthy = world.Split(int(world.rank == VICTIM))


def values():
    return np.zeros(20_000, np.float32)


def step_until(gossip, done):
    def step():
        gossip.step()
        time.sleep(0.002)
        return done()

    assert wait_until(step, DEADLINE_S), f"rank {world.rank} waited in vain"


def exchange(gossip, comm=world, without=None):
    """Until each rank of `comm` has mixed five messages on each edge."""
    mixed = Counter({n.rank: 0 for n in gossip.in_neighbours if n.rank != without})

    def enough():
        mixed.update(n.rank for n in gossip.in_neighbours if n.rank in mixed and n.staleness == 0)
        return min(mixed.values()) >= 5

    step_until(gossip, enough)
    step_until(gossip, comm.Ibarrier().Test)


def healthy_ranks():
    for options in ({}, {"delivery": "background"}, {"delivery": "inline"}, {"delivery": "inline", "max_staleness": 0}):
        with Gossip(values(), world, "complete", **options) as gossip:
            exchange(gossip)
    mine = values()
    with NodeGossip(mine, world, max_staleness=0) as nodes:
        mine[:] = world.rank
        for _ in range(30):
            nodes.step()
    assert np.ptp(world.allgather(mine[0])) < 0.1


def never_closed():
    exchange(Gossip(values(), world, "complete"))


def suspended():
    """The first contact with the victim's standby comes after the victim has stopped."""
    window = Window(world, 8)
    if world.rank == 0:
        assert wait_until(window.start_put(WORD, VICTIM, 0).Test, DEADLINE_S)
    with Gossip(values(), world, "complete", neighbour_timeout_s=4) as gossip:
        exchange(gossip)
        world.Barrier()
        if world.rank == VICTIM:
            assert wait_until(world.Irecv(bytearray(1), 0).Test, DEADLINE_S)
            os.kill(os.getpid(), signal.SIGSTOP)
        else:
            healthy.Barrier()
            if world.rank == 0:
                world.Send(b"!", VICTIM)
            assert wait_until(lambda: ") T " in Path(f"/proc/{PIDS[VICTIM]}/stat").read_text(), DEADLINE_S)
            go_on_without_the_victim(gossip, window)
            os.kill(PIDS[VICTIM], signal.SIGCONT)
        exchange(gossip)
    window.free()


def go_on_without_the_victim(gossip, window):
    membership = gossip._connections.own_membership
    step_until(gossip, lambda: membership.lost[VICTIM])
    beats = membership.rows[:, HEARTBEAT].copy()
    step_until(gossip, lambda: (membership.rows[:, HEARTBEAT] > beats).sum() == healthy.size)
    if world.rank == 0:
        # More pending Puts than osc/ucx has requests for; then more than it starts without flushing all targets.
        held.extend(window.start_put(WORD, VICTIM, 0) for _ in range(300))
        for _ in range(25):
            for put in [window.start_put(WORD, VICTIM + 1, 0) for _ in range(100)]:
                assert wait_until(put.Test, DEADLINE_S)
            gossip.step()
    exchange(gossip, healthy, without=VICTIM)


WORD, held = np.ones(1, np.int64), []
with Window(world, 8) as first:
    # Version 4 has only osc/ucx between hosts.
    assert openmpi.window_component(first._win) == (sys.argv[1] if MPI.get_vendor()[1] >= (5,) else "ucx")
globals()[sys.argv[2]]()
