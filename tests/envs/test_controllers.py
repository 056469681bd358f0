"""A controller sees what the environment gave, has state for each row and episode, and is refused in one line."""

import random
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


def made(code, seen=LINE, taken=LINE, count=4, checked=False):
    name = provide(code)
    try:
        return Controllers(
            "base_controller", name, Observations.of(seen), Actions.of(taken, scaled=True), count, checked=checked
        )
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


def closure(resets=False):
    total = 0
    library = sys

    def add(term):
        nonlocal total
        total += term

    def control(observation):
        add(observation[0])
        return min(total, library.maxsize)

    def reset():
        nonlocal total
        total = 0

    if resets:
        control.reset = reset
    return control


@pytest.mark.parametrize("checked", [False, True])
@pytest.mark.parametrize(
    "code",
    [Integral, Integral(), Integral().__call__, closure(), closure(resets=True)],
    ids=["class", "object", "method", "closure", "closure with reset"],
)
def test_each_row_has_its_own_state_until_its_episode_ends(code, checked, caplog):
    controllers = made(code, checked=checked)
    assert controllers.act(ONES * [[1], [2], [3], [4]]).ravel().tolist() == [1, 2, 3, 4]
    controllers.forget(np.array([True, False]), slice(2, 4))
    assert controllers.act(ONES[:2], slice(2, 4)).ravel().tolist() == [1, 5]
    assert controllers.act(ONES, where=np.array([True, False, True, True])).ravel().tolist() == [2, 0, 2, 6]
    assert controllers.act(ONES).ravel().tolist() == [3, 3, 3, 7]
    assert not caplog.messages


TERMS = []


def with_global(observation):
    TERMS.append(observation[0])
    return sum(TERMS)


class WithAttribute:
    terms = TERMS

    def __call__(self, observation):
        self.terms.append(observation[0])
        return sum(self.terms)


class Clearing(WithAttribute):
    def reset(self):
        self.terms.clear()


def with_object():
    integral = Integral()
    return lambda observation: integral(observation) + 0


@pytest.mark.parametrize(
    ("code", "count"),
    [(with_global, 1), (with_global, 4), (WithAttribute, 1), (WithAttribute(), 4), (Clearing, 4), (with_object(), 4)],
)
def test_state_that_instances_share_gets_one_warning(code, count, caplog):
    TERMS.clear()
    controllers = made(code, count=count, checked=True)
    # It begins at its set point, where the state does not show.
    for error in (0, 0, 1, 1):
        controllers.act(error * ONES[:count])
    (warning,) = caplog.messages
    assert "--base-controller" in warning and "outside its instance" in warning


def test_a_lone_controller_that_clears_its_state_is_left_alone(caplog):
    controllers = made(Clearing, count=1, checked=True)
    assert [controllers.act(ONES[:1]).item() for _ in range(3)] == [1, 2, 3] and not caplog.messages


def test_the_check_neither_suspects_nor_changes_a_random_controller(caplog):
    def played(checked):
        random.seed(0)
        controllers = made(lambda _: random.random(), checked=checked)
        return [controllers.act(ONES).tolist() for _ in range(3)]

    assert played(True) == played(False) and not caplog.messages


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
