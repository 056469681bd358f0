"""Every row of a stream reaches every rank whole and once, or is counted as missed."""

from types import SimpleNamespace

import networkx
import numpy as np
import pytest

from gala_mpi.gossip import stream
from gala_mpi.gossip.stream import Circulant, Stream

ON_RANKS = """
import numpy as np
from mpi4py.MPI import COMM_WORLD as comm
from gala_mpi.gossip.stream import Circulant, Stream, message_bytes
from gala_mpi.gossip.delivery import ProgressThread
from gala_mpi.gossip.delivery import Mailboxes
from gala_mpi.mpi.waiting import wait_until

rows, progress_thread = np.arange(comm.size * 2000).view("V160").reshape(comm.size, 100), ProgressThread(comm)
mailboxes = Mailboxes(comm, progress_thread, Circulant(comm.size), message_bytes(rows.dtype))
stream = Stream(comm.rank, comm.size, rows.dtype, mailboxes)
found, own, met = rows[comm.rank].tolist(), iter(rows[comm.rank, :, None]), []
def trade():
    found.extend(stream.trade(next(own, rows[0, :0])).tolist())
    if len(found) >= rows.size and not met:
        met.append(comm.Ibarrier())
    return met and met[0].Test()
assert wait_until(trade, 200) and wait_until(stream.arrived, 200)
assert sorted(found) == sorted(rows.ravel().tolist()) and stream.missed == 0
comm.Barrier()
progress_thread.free()
stream.free()
"""


class Mailbox:
    message = None

    def post(self, payload, **about):
        assert payload.nbytes <= stream.message_bytes(np.dtype(int))
        self.message = SimpleNamespace(payload=payload.copy(), **about)

    def take(self):
        found, self.message = self.message, None
        return found


@pytest.mark.parametrize(("size", "dead"), [(2, 0), (9, 1), (32, 4)])
@pytest.mark.parametrize("nbytes", [stream.MESSAGE_BYTES, 0])
def test_in_any_order_and_round_dead_ranks(size, dead, nbytes, monkeypatch):
    monkeypatch.setattr(stream, "PAUSE_S", 0)
    monkeypatch.setattr(stream, "MESSAGE_BYTES", nbytes)
    rng, near, alive = np.random.default_rng(size), Circulant(size).in_neighbours, range(dead, size)
    inboxes = [{source: Mailbox() for source in near(rank)} for rank in range(size)]
    boxes = [SimpleNamespace(inboxes=inboxes[r], outboxes={to: inboxes[to][r] for to in near(r)}) for r in range(size)]
    ends, found = {rank: Stream(rank, size, np.dtype(int), boxes[rank]) for rank in alive}, {rank: [] for rank in alive}
    # A last row of each shows the gaps before it.
    turns = [
        *((rank, rng.integers(20)) for rank in rng.choice(alive, 200)),
        *((rank, n) for n in [0] * 9 + [1] + [0] * 9 for rank in alive),
    ]
    made = 0
    for rank, count in turns:
        own, made = np.arange(made, made + count), made + count
        found[rank] += [*own, *ends[rank].trade(own)]
    for rank, rows in found.items():
        assert len(set(rows) & set(range(made))) == len(rows) == made - ends[rank].missed
        assert bool(ends[rank].missed) == (not nbytes)


def test_a_large_job_has_few_edges_and_hops():
    graph = networkx.Graph({rank: Circulant(1024).in_neighbours(rank) for rank in range(1024)})
    assert graph.number_of_edges() == 3 * 1024 and networkx.eccentricity(graph, 0) <= 15


def test_on_one_node(mpi):
    done = mpi.run(3, "-m", "mpi4py", "-c", ON_RANKS)
    assert done.returncode == 0, done.stderr


def test_across_hosts(cluster, mpi):
    done = cluster.mpi(mpi, ranks_per_host=2).run(6, "-m", "mpi4py", "-c", ON_RANKS)
    assert done.returncode == 0, done.stderr
