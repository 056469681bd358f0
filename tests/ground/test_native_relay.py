"""Every gradient reaches every row's reader once, in whatever order they step."""

import numpy as np
import pytest

from gala_mpi import _native

UNIT = 2.0**-17


class Team:
    def __init__(self, size, count):
        # Sums of a long run, about to wrap.
        self.sums = np.full((size, count + 3), 2**32 - 2, np.uint32)
        self.seen = np.tile(self.sums.sum(0, np.uint32)[: count + 1], (size, 1))

    def step(self, rank, values):
        grad = np.array(values, np.float32)
        return _native.relay(grad, self.sums, rank, self.seen[rank]), (len(self.sums) * grad.astype(float)).tolist()


@pytest.mark.parametrize(("size", "count"), [(2, 1), (3, 1024), (5, 1025), (32, 2500)])
def test_a_rank_gets_what_was_published_since_its_last_step(size, count):
    team, random, unread = Team(size, count), np.random.default_rng(size), [[] for _ in range(size)]
    for rank in np.concatenate([random.permutation(3 * size) % size for _ in range(3)]):
        grad = random.normal(0, 0.1, count)
        unread = [[*waiting, grad] for waiting in unread]
        gained, total = team.step(rank, grad)
        assert gained == len(unread[rank])
        np.testing.assert_allclose(total, sum(unread[rank]), atol=0.51 * UNIT * gained)
        unread[rank] = []


def test_the_rest_of_a_half_written_row_comes_with_the_next_step():
    team = Team(2, 2)
    team.sums[1, :1] += 2**17
    assert team.step(0, [0, 0]) == (1, [1, 0])
    team.sums[1, 1:3] += np.uint32([2**17, 1])
    assert team.step(0, [0, 0]) == (2, [0, 1])


@pytest.mark.parametrize("bad", [np.nan, -np.nan, np.inf, -np.inf])
def test_a_gradient_that_is_not_finite_stays_with_its_rank(bad):
    team = Team(2, 2)
    np.testing.assert_equal(team.step(0, [1, bad]), (0, [2, bad]))
    assert team.step(1, [0.5, 0]) == (1, [0.5, 0])


def test_a_huge_gradient_keeps_its_direction():
    assert Team(2, 2).step(0, [-3e38, 1.5e38]) == (1, [-4, 2])


@pytest.mark.parametrize(("missed", "expected"), [(15, 64), (2999, 64), (5000, 0)])
def test_a_backlog_is_bounded_and_never_wraps(missed, expected):
    team = Team(2, 1)
    for _ in range(missed):
        team.step(1, [4])
    assert team.step(0, [4])[1] == pytest.approx([expected]) and team.step(0, [1]) == (1, [1])


@pytest.mark.parametrize(
    ("shape", "own", "seen"), [((2, 4), 0, 5), ((2, 5), 2, 5), ((2, 5), -1, 5), ((2, 5), 0, 4), ((9,), 0, 5)]
)
def test_wrong_sizes_are_refused(shape, own, seen):
    with pytest.raises(ValueError):
        _native.relay(np.zeros(4, np.float32), np.zeros(shape, np.uint32), own, np.zeros(seen, np.uint32))
