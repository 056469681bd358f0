"""A user's controller, such as a PID: code that maps observations to actions, in the environment's own terms. Local.

A controller is a function `observation -> action`, a class that is instantiated without arguments, or a callable
object. Each row (a simulator, or one of its agents) has an instance of its own, with its own copy of the globals, class
attributes and closures that it uses. At the start of each episode its `reset()` is called if it has one; otherwise it
is made anew.

State in compiled code cannot be copied. If a controller may have any, one more instance, the twin, gets the first
observations of row 0 too. Unless the two answer alike, the controller is refused.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala_mpi.control.isolation import Original
from gala_mpi.envs.seeding import save_globals
from gala_mpi.envs.spaces import KINDS, Actions, Array, Observations
from gala_mpi.errors import ConfigError
from gala_mpi.user_code import EndedProgramError, import_named, provided, summary, user_code

Controller = Callable[..., Any]
ALL = slice(None)
# Enough for a controller to leave a saturated start, or a start at its set point.
TWIN_CALLS = 100


def find_controller(setting: str, name: str) -> Controller:
    """The function, class or callable object that `name` (module:name) stands for. Raises ConfigError."""
    if (given := provided(name)) is not None:
        return given
    module, _, attribute = name.partition(":")
    if not attribute:
        raise ConfigError(setting, name, "module:function, such as my_pid:control for ./my_pid.py")
    found: Controller | None = getattr(import_named(setting, name, module), attribute, None)
    if not callable(found):
        raise ConfigError(setting, name, f"a function, class or callable object in {module}")
    return found


def instantiate(setting: str, name: str, pattern: Controller) -> Controller:
    """A new instance of what `find_controller` gave. Raises ConfigError."""
    return _new_instance(setting, name, _original(name, pattern))


def _original(name: str, pattern: Controller) -> Original:
    # The name of a callable from Python may be that of a library's class, such as functools:partial.
    return Original(pattern, "" if provided(name) else name.partition(":")[0].partition(".")[0])


def _new_instance(setting: str, name: str, original: Original) -> Controller:
    with _running(setting, name, "cannot be copied; give its class"):
        made: Controller = original.copy()
    if isinstance(made, type):
        with _running(setting, name, "cannot be made without arguments"):
            made = made()
    if not callable(made):
        raise ConfigError.because(setting, f"{name} cannot be called; add __call__(self, observation)")
    return made


@contextlib.contextmanager
def _running(setting: str, name: str, fault: str) -> Iterator[None]:
    """Around the controller's own code."""
    try:
        with user_code(lambda: f"the controller {name}"):
            yield
    except Exception as error:
        cause = error.__cause__ if isinstance(error, EndedProgramError) and error.__cause__ else error
        if isinstance(cause, KeyboardInterrupt):
            raise
        raise ConfigError.because(setting, f"{name} {fault} ({summary(cause)})") from cause


def observation_of(observations: Observations, row: Array) -> Any:
    """A copy of the observation that became `row`, without its mask. Parts of a Dict or Tuple have passed float32."""
    own = observations.unmasked
    values = row.ravel()[: math.prod(own.shape)].copy()
    if own.plain:
        return values.reshape(own.shape).astype(own.dtype, copy=False)
    return spaces.unflatten(own.space, values)


def action_bounds(actions: Actions) -> tuple[Array, Array]:
    """The lowest and the highest action, each in the shape of the space."""
    space = actions.space
    if isinstance(space, spaces.Box):
        return space.low, space.high
    first = np.broadcast_to(getattr(space, "start", 0), space.shape or ())
    return first, first + np.reshape(actions.choices, first.shape) - 1


def as_action(actions: Actions, given: object) -> Array:
    """`given`, which may be flat, in the shape and type of the space. Real numbers are clipped to their bounds.

    Raises ValueError, whose text says what was expected, if it is no action.
    """
    shape, values = actions.space.shape or (), None
    with contextlib.suppress(TypeError, ValueError, RuntimeError):
        values = np.asarray(given)
    if values is None or values.dtype.kind not in KINDS:
        raise ValueError("a number, or a list or array of numbers")
    if values.shape not in (shape, (actions.count,)) and not values.size == actions.count == 1:
        raise ValueError(f"an action of shape {shape}, not {values.shape}")
    if not np.isfinite(values).all():
        raise ValueError("finite numbers")
    values = values.reshape(shape)
    allowed = np.asarray(np.clip(values.astype(np.float64), *action_bounds(actions)))
    with np.errstate(over="ignore"):
        action = allowed.astype(actions.space.dtype)
    if actions.choices and (action != values).any():
        raise ValueError(f"an action of {actions.space}")
    if not np.isfinite(action).all():
        raise ValueError(f"numbers that {action.dtype} can hold")
    return action


class Controllers:
    """`count` instances of the controller `name`, one for each row. Errors name `setting`, which gave the name.

    Disjoint slices of rows may be used from different threads. Raises ConfigError if there is no such controller, or
    if it cannot be instantiated or copied. `found` is what `find_controller` gave, if the name may no longer hold.
    """

    def __init__(
        self,
        setting: str,
        name: str,
        observations: Observations,
        actions: Actions,
        count: int,
        found: Controller | None = None,
    ) -> None:
        self.name, self._setting, self._observations, self._actions = name, setting, observations, actions
        self._original = _original(name, find_controller(setting, name) if found is None else found)
        self._rows = range(count)
        self._instances = [self._make() for _ in range(count)]
        # A lone row may keep its state anywhere, if its `reset` clears it. A twin would disturb that state.
        is_alone = count == 1 and hasattr(self._instances[0], "reset")
        self._twin_calls_left = TWIN_CALLS if self._original.may_share_state and not is_alone else 0
        # The twin follows the rows. Only the thread of row 0 touches it.
        self._twin = count
        if self._twin_calls_left:
            self._instances.append(self._make())
        self._begins = np.ones(count, np.bool_)
        self._used = np.zeros(len(self._instances), np.bool_)
        self._idle = np.clip(0, *action_bounds(actions))

    def act(self, observations: Array, rows: slice = ALL, where: npt.NDArray[np.bool_] | None = None) -> Array:
        """The actions (n, ...) of these `rows` for their raw `observations` (n, ...), as the environment takes them.

        Real numbers are clipped to their bounds. A row that is False in `where` (n,) is not asked, and gets the action
        nearest to zero. Raises ConfigError if the controller raises, gives no action of the space, or shares state.
        """
        space = self._actions.space
        found = np.full((len(observations), *(space.shape or ())), self._idle, space.dtype)
        for place, (row, shown) in enumerate(zip(self._rows[rows], observations, strict=True)):
            if where is None or where[place]:
                found[place] = self._action(row, shown)
        return found

    def forget(self, mask: npt.NDArray[np.bool_], rows: slice = ALL) -> None:
        """Note that an episode begins in those of the `rows` that are True in `mask` (n,)."""
        self._begins[rows] |= mask

    def _action(self, row: int, shown: Array) -> Array:
        begins = bool(self._begins[row])
        self._begins[row] = False
        if row > 0 or not self._twin_calls_left:
            return self._ask(row, shown, begins)
        self._twin_calls_left -= 1
        # Both get the same random numbers, and the twin uses none up.
        restore = save_globals()
        expected = self._ask(self._twin, shown, begins)
        restore()
        action = self._ask(row, shown, begins)
        if not np.allclose(action, expected, rtol=1e-6, atol=0):
            cause = "two instances answer the same observations differently, as with state in a compiled library"
            remedy = "keep the state in Python, or clear it in a reset() method and give --simulators 1"
            raise ConfigError.because(self._setting, f"{self.name}: {cause}; {remedy}")
        return action

    def _ask(self, row: int, seen: Array, begins: bool) -> Array:
        if begins:
            self._begin(row)
        observation = observation_of(self._observations, seen)
        with _running(self._setting, self.name, "failed"):
            given = self._instances[row](observation)
        try:
            return as_action(self._actions, given)
        except ValueError as error:
            shown = " ".join(repr(given).split())
            raise ConfigError.because(self._setting, f"{self.name} returned {shown:.80}; expected {error}") from None

    def _begin(self, row: int) -> None:
        if callable(reset := getattr(self._instances[row], "reset", None)):
            with _running(self._setting, self.name, "failed in reset()"):
                reset()
        elif self._used[row]:
            self._instances[row] = self._make()
        self._used[row] = True

    def _make(self) -> Controller:
        return _new_instance(self._setting, self.name, self._original)
