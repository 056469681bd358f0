"""A controller sees what the environment gave, has state for each row and episode, and is refused in one line."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from gymnasium import spaces
from gymnasium.utils.env_checker import data_equivalence

from gala_mpi.envs.controllers import Controllers
from gala_mpi.envs.spaces import Actions, Observations, masked_space
from gala_mpi.errors import ConfigError
from gala_mpi.user_code import provide, withdraw

LINE, PAIR = spaces.Box(-100, 100, (1,)), spaces.Box(-2, 4, (2,))
ONES = np.ones((4, 1), np.float32)


def made(code, seen=LINE, taken=LINE, count=4):
    name = provide(code)
    try:
        return Controllers("base_controller", name, Observations.of(seen), Actions.of(taken, scaled=True), count)
    finally:
        withdraw(name)


class Integral:
    def __init__(self):
        self.terms = []

    def __call__(self, observation):
        self.terms.append(observation[0])
        return sum(self.terms)


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize(
    "space",
    [
        spaces.Box(101325, 101326, (2, 3), np.float64),
        spaces.Box(0, 255, (6, 6, 3), np.uint8),
        spaces.Discrete(4, start=-1),
        spaces.Dict([("z", PAIR), ("a", spaces.Tuple([spaces.MultiDiscrete([2, 3]), spaces.MultiBinary(2)]))]),
    ],
    ids=lambda space: type(space).__name__,
)
def test_it_sees_what_the_environment_gave(space, masked):
    space.seed(0)
    given, seen, taken = space.sample(), [], spaces.Discrete(3)
    whole = masked_space(space, taken) if masked else space
    row = Observations.of(whole).encode((given, [1, 0, 1]) if masked else given)
    made(lambda observation: seen.append(observation) or 0, whole, taken, 1).act(row[None])
    assert data_equivalence(seen, [given], exact=True)


def test_it_cannot_change_the_rows():
    rows = ONES.copy()
    made(lambda observation: observation.fill(7) or 0).act(rows)
    assert (rows == 1).all()


@pytest.mark.parametrize("code", [Integral, Integral(), Integral().__call__], ids=["class", "object", "method"])
def test_each_row_has_its_own_state_until_its_episode_ends(code):
    controllers = made(code)
    assert controllers.act(ONES * [[1], [2], [3], [4]]).ravel().tolist() == [1, 2, 3, 4]
    controllers.forget(np.array([True, False]), slice(2, 4))
    assert controllers.act(ONES[:2], slice(2, 4)).ravel().tolist() == [1, 5]
    assert controllers.act(ONES, where=np.array([True, False, True, True])).ravel().tolist() == [2, 0, 2, 6]
    assert controllers.act(ONES).ravel().tolist() == [3, 3, 3, 7]


def test_reset_is_called_at_each_start_in_place_of_a_new_instance():
    class Counting:
        episodes = 0

        def reset(self):
            self.episodes += 1

        def __call__(self, _):
            return self.episodes

    controllers = made(Counting)
    assert controllers.act(ONES).ravel().tolist() == [1, 1, 1, 1]
    controllers.forget(np.array([False, True, False, False]))
    assert controllers.act(ONES).ravel().tolist() == [1, 2, 1, 1]


def test_threads_use_their_own_rows_at_the_same_time():
    both = threading.Barrier(2, timeout=60)

    class Meeting(Integral):
        def __call__(self, observation):
            both.wait()
            return super().__call__(observation)

    controllers = made(Meeting)

    def play(first):
        return [controllers.act(ONES[:2] * first + 1, slice(first, first + 2)) for _ in range(5)][-1].ravel().tolist()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(play, [0, 2])) == [[5, 5], [15, 15]]


@pytest.mark.parametrize(
    ("space", "given", "expected"),
    [
        (LINE, 3, [3]),
        (PAIR, [0.5, 9], [0.5, 4]),
        (spaces.Box(0, 9, (2, 2)), (1, 2, 3, 4), [[1, 2], [3, 4]]),
        (spaces.Discrete(3, start=-1), [-1.0], -1),
        (spaces.Discrete(2), True, 1),
        (spaces.MultiDiscrete([2, 5], start=[1, 0]), [2, 4], [2, 4]),
        (spaces.MultiBinary(2), [True, False], [1, 0]),
    ],
)
def test_actions_come_in_the_units_of_the_space(space, given, expected):
    found = made(lambda _: given, taken=space).act(ONES)
    assert found.tolist() == [expected] * 4 and found.dtype == space.dtype and space.contains(found[0])


class Needy:
    def __init__(self, gain):
        self.gain = gain


class Locked(Integral):
    def __init__(self):
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    ("code", "space", "word"),
    [
        (lambda _: 1.0, PAIR, r"\(2,\)"),
        (lambda _: [[1], [2]], PAIR, r"\(2, 1\)"),
        (lambda _: None, LINE, "None"),
        (lambda _: [1, [2]], PAIR, "numbers"),
        (lambda _: np.nan, LINE, "finite"),
        (lambda _: 1e300, spaces.Box(-np.inf, np.inf, (1,)), "float32"),
        (lambda _: 0.5, spaces.Discrete(2), "Discrete"),
        (lambda _: 2, spaces.Discrete(2), "Discrete"),
        (lambda _: 1 / 0, LINE, r"ZeroDivisionError.*test_controllers.py:\d+"),
        (lambda _: sys.exit(0), LINE, "SystemExit"),
        (Needy, LINE, "gain"),
        (dict, LINE, "__call__"),
        (Locked(), LINE, "copied"),
    ],
)
def test_a_fault_names_the_setting_in_one_line(code, space, word):
    with pytest.raises(ConfigError, match=rf"^--base-controller: [^\n]*{word}[^\n]*\Z"):
        made(code, taken=space).act(ONES)


def test_a_name_is_imported():
    spaces_ = Observations.of(LINE), Actions.of(LINE)
    assert (Controllers("baseline", "operator:neg", *spaces_, 4).act(ONES) == -1).all()
    for name in ("operator", "operator:missing", "math:pi", "no_such_module:pid", "pid.py:pid"):
        with pytest.raises(ConfigError, match=r"^--baseline: "):
            Controllers("baseline", name, *spaces_, 1)
