"""Statistics that go with the parameters are those of weighted data, however often ranks mix."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from mixing_matrices import mixing_matrix

from gala_mpi.gossip.state import FlatArray, merge
from gala_mpi.gossip.topology import make_topology
from gala_mpi.gossip.traffic import WIRES, InNeighbour, InNeighbours, Traffic
from gala_mpi.learning.policies.normalisation import RunningStatistics


def statistics_of(rows: np.ndarray) -> np.ndarray:
    """Count, mean and M2 of rows (N, n)."""
    return np.array([np.full(rows.shape[1], len(rows)), rows.mean(0), ((rows - rows.mean(0)) ** 2).sum(0)])


def test_whole_weights_are_those_of_data_that_are_there_so_often() -> None:
    rng = np.random.default_rng(0)
    # Far from 0 in their deviations: sums of squares would have no digit left.
    parts = [rng.normal(1e9 + place, 1.0, (10 + place, 3)) for place in range(3)]
    times = [2, 1, 3]
    found = merge(np.array([statistics_of(rows) for rows in parts]), np.array(times, float))
    expected = statistics_of(
        np.concatenate([rows for rows, often in zip(parts, times, strict=True) for _ in range(often)])
    )
    expected[::2] /= sum(times)
    np.testing.assert_allclose(found, expected, rtol=1e-6)


def test_who_has_seen_nothing_adds_nothing_and_what_is_not_finite_is_left_out() -> None:
    seen, nothing = statistics_of(np.arange(8.0).reshape(4, 2)), np.zeros((3, 2))
    half = np.full(2, 0.5)
    assert (merge(np.array([seen, nothing]), half) == seen * [[0.5], [1], [0.5]]).all()
    assert (merge(np.array([nothing, nothing]), half) == 0).all()
    spoilt = seen * [1, np.nan]
    assert (merge(np.array([seen, spoilt]), half) == seen).all()
    assert (merge(np.array([spoilt, spoilt]), half) == seen * [1, 0]).all()


@pytest.mark.parametrize(
    ("speeds", "late"), [((1, 1, 1, 1, 1, 1), 0), ((1, 1, 2, 1, 3, 1), 0), ((1, 1, 2, 1, 3, 1), 2)]
)
def test_on_a_ring_all_rows_count_alike_however_often_ranks_mix(speeds: tuple[int, ...], late: int) -> None:
    """Ranks see data of their own, which change half way. Ranks of other speeds see more rows an update.

    Each row counts once, or for less if messages are `late` updates old.
    """
    size, updates = len(speeds), 400
    topology, rng = make_topology("ring", size), np.random.default_rng(1)
    moments, rows = np.zeros((size, 3, 2)), [np.zeros((0, 2))] * size
    posted: list[np.ndarray] = []
    for update in range(1, updates + 1):
        for rank, speed in enumerate(speeds):
            new = rng.normal(rank + (100 if update > updates / 2 else 0), 1 + rank, (4 * speed, 2))
            RunningStatistics(moments[rank]).update(new)
            rows[rank] = np.concatenate([rows[rank], new])
        posted.append(moments)
        found = []
        for rank, weights in enumerate(mixing_matrix(topology, update)):
            there = posted[max(update - 1 - late, 0)].copy()
            there[rank] = moments[rank]
            found.append(merge(there, weights))
        moments = np.array(found)
    of_all = statistics_of(np.concatenate(rows))
    together = merge(moments, np.full(size, 1 / size))
    if late:
        np.testing.assert_allclose(together[0], of_all[0] / size / (1 + late / 2), rtol=0.02)
        assert (np.abs(together[1] - of_all[1]) < 0.02 * np.sqrt(of_all[2] / of_all[0])).all()
        np.testing.assert_allclose(together[2] / together[0], of_all[2] / of_all[0], rtol=0.02)
    else:
        np.testing.assert_allclose(together, of_all * [[1 / size], [1], [1 / size]])
    # No rank's count runs away, and each means nearly what all do by its statistics, though their data differ.
    np.testing.assert_allclose(moments[:, 0], together[0][None].repeat(size, 0), rtol=0.02)
    deviation = np.sqrt(together[2] / together[0])
    assert (np.abs(moments[:, 1] - together[1]) < 0.02 * deviation).all()
    np.testing.assert_allclose(np.sqrt(moments[:, 2] / moments[:, 0]), deviation[None].repeat(size, 0), rtol=0.02)


class Carrier:
    """A way to another rank on which nothing can be stored; it keeps the last message."""

    target, pending = 1, False

    def __init__(self) -> None:
        self.payload = np.zeros(0, np.uint8)

    def slot(self, nbytes: int) -> None:
        """None."""

    def publish(self, nbytes: int, **about: Any) -> None:
        """Nothing was stored."""
        raise AssertionError

    def post(self, payload: np.ndarray, **about: Any) -> None:
        """Keep a copy."""
        self.payload = payload.reshape(-1).view(np.uint8).copy()


@pytest.mark.parametrize("wire", WIRES)
def test_they_go_along_where_a_message_is_put_as_a_whole(wire: str) -> None:
    number, carrier, about = WIRES.index(wire), Carrier(), {"update": 1, "time_s": 0.0, "agent_steps": 0}
    values, moments = np.ones((2, 3), np.float32), np.random.default_rng(2).random((2, 3, 4))
    alone = InNeighbours([], 60.0, [{}])
    sender = Traffic(FlatArray(values[0]), number, alone, moments[0])
    assert sender.post_and_mix(values[0], [carrier], [], about)
    assert len(carrier.payload) == values[0].size * (4 if wire == "float32" else 2) + moments[0].nbytes
    neighbour = InNeighbour(0, None)  # type: ignore[arg-type]
    # As a `Message`, whose module starts MPI.
    message: Any = SimpleNamespace(update=1, number=1, time_s=time.time(), last=False, payload=carrier.payload)
    receiver = Traffic(FlatArray(values[1]), number, InNeighbours([neighbour], 60.0, [{0: 0.25}]), moments[1])
    expected = merge(moments, np.array([0.25, 0.75]))
    receiver.mix(values[1], [(neighbour, message)])
    np.testing.assert_allclose(moments[1], expected)
    # None go with parameters that are not there.
    sender.post(values[0][:0], [carrier], {**about, "last": True})
    assert not len(carrier.payload)
