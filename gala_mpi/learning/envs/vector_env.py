"""N Gymnasium environments that step one after the other, as one vector environment that resets in the same step.

Gymnasium's own one joins the infos of all simulators, and fails where their types or shapes differ; nobody reads them
here, and none is kept. What an environment gives is copied at once, as it may give the same array again and again, and
looked at: what does not have the shape and the type that its space says is told with the simulator's number.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.vector import AutoresetMode, VectorEnv

from gala_mpi.learning.envs.spaces import Observations, Space
from gala_mpi.learning.envs.wrapper_chain import Chain
from gala_mpi.user_code import SimulatorError, summary, user_code

FLAGS, NUMBERS = "biu", "biuf"
# What Gymnasium's methods give.
RESET, STEP = ("observation", "info"), ("observation", "reward", "terminated", "truncated", "info")

Array = npt.NDArray[Any]


class MisfitError(SimulatorError):
    """What a simulator gave is not what it should; the text begins with the verb, and lacks whose it is."""


@contextlib.contextmanager
def playing(name: Callable[[], str]) -> Iterator[None]:
    """Run code of the simulator `name()`: what it gives wrongly is told with its name."""
    try:
        with user_code(name):
            yield
    except MisfitError as error:
        raise SimulatorError(f"{name()} {error}") from error.__cause__


class RowVectorEnv(VectorEnv[Any, Any, Any]):
    """A vector environment that gives observations as rows. `chain` describes the wrappers of its first simulator."""

    observations: Observations
    chain: Chain

    def arrange(self, space: Space) -> None:
        """Make rows by `space` from now on: its own observation space, with keys in any order."""
        self.single_observation_space, self.observations = space, Observations.of(space)

    def picture(self) -> tuple[Array, float | None]:
        """What the first simulator renders, and its frames per second. Raises SimulatorError."""
        raise SimulatorError("it cannot be rendered")


class SerialVectorEnv(RowVectorEnv):
    """The environments that `makers` make, which must have the same spaces. The rank calls the first one `first`.

    `step` gives observations (N, ...), rewards (N,) float64, flags (N,), and infos with nothing but `final_obs`: for
    each simulator whose episode ended the last observation of it, None for the others. Observations are rows as
    `spaces` makes them.

    Raises SimulatorError if an environment cannot be made or reset, gives something else, or has other spaces;
    SpaceError if there are no rows for what it shows.
    """

    def __init__(self, makers: Sequence[Callable[[], gymnasium.Env[Any, Any]]], first: int = 0) -> None:
        self.envs: list[gymnasium.Env[Any, Any]] = []
        self._first = first
        try:
            self._take_spaces(self._make(makers))
        except BaseException:
            # Their threads and windows would outlive what is refused.
            with contextlib.suppress(Exception):
                self.close_extras()
            raise
        self.spec, self.chain = self.envs[0].spec, Chain.of(self.envs[0])
        self.metadata = {"autoreset_mode": AutoresetMode.SAME_STEP}

    def _make(self, makers: Sequence[Callable[[], gymnasium.Env[Any, Any]]]) -> list[tuple[Any, Any]]:
        """Make the environments; the spaces of each, to see and to act."""
        try:
            with user_code(lambda: f"making {self._name(len(self.envs))}"):
                for make in makers:
                    self.envs.append(make())
                return [(env.observation_space, env.action_space) for env in self.envs]
        except SimulatorError:
            raise
        except Exception as error:
            raise SimulatorError(f"{self._name(len(self.envs))} cannot be made ({summary(error)})") from error

    def _name(self, index: int) -> str:
        return f"simulator {self._first + index} of this rank"

    def _take_spaces(self, spaces: list[tuple[Any, Any]]) -> None:
        """Set this environment's spaces. Raises SimulatorError if those of its environments differ, or SpaceError."""
        for index, others in enumerate(spaces):
            if others != spaces[0]:
                raise SimulatorError(f"{self._name(index)} has other spaces than simulator {self._first}: {others}")
        self.num_envs = len(spaces)
        self.single_observation_space, self.single_action_space = spaces[0]
        self.observations = Observations.of(self.single_observation_space)
        self._plain = self.observations.plain

    def reset(
        self, *, seed: int | list[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Array, dict[str, Any]]:
        """Begin an episode in every environment, seeded by `seed` and its successors."""
        seeds = [seed + index for index in range(self.num_envs)] if isinstance(seed, int) else seed
        observations, index = self._room(), 0
        try:
            with playing(lambda: self._name(index)):
                for index, env in enumerate(self.envs):
                    found = env.reset(seed=seeds[index] if seeds else None, options=options)
                    self._keep(observations, index, "reset", parts(found, "reset", RESET)[0])
        except SimulatorError:
            raise
        except Exception as error:
            raise SimulatorError(f"{self._name(index)} cannot be reset ({summary(error)})") from error
        return observations, {}

    def step(self, actions: Array) -> tuple[Array, Array, Array, Array, dict[str, Any]]:
        """Take `actions` (N, ...), and begin a new episode where one ends."""
        count, index = self.num_envs, 0
        observations, rewards = self._room(), np.zeros(count)
        terminated, truncated = np.zeros(count, np.bool_), np.zeros(count, np.bool_)
        finals: Array | None = None
        with playing(lambda: self._name(index)):
            for index, env in enumerate(self.envs):
                seen, reward, ended, cut, _ = parts(env.step(actions[index]), "step", STEP)
                self._keep(observations, index, "step", seen)
                rewards[index] = reward if type(reward) is float else _scalar("a reward", reward, NUMBERS)
                terminated[index] = ended if type(ended) is bool else _flag("terminated", ended)
                truncated[index] = cut if type(cut) is bool else _flag("truncated", cut)
                if terminated[index] or truncated[index]:
                    if finals is None:
                        finals = np.full(count, None)
                    finals[index] = observations[index].copy()
                    self._keep(observations, index, "reset", parts(env.reset(), "reset", RESET)[0])
        return observations, rewards, terminated, truncated, {} if finals is None else {"final_obs": finals}

    def picture(self) -> tuple[Array, float | None]:
        """What the first simulator renders, and its frames per second. Raises SimulatorError."""
        try:
            with user_code(lambda: "rendering a simulator"):
                return np.asarray(self.envs[0].render()), self.envs[0].metadata.get("render_fps")
        except SimulatorError:
            raise
        except Exception as error:
            raise SimulatorError(f"it cannot be rendered ({summary(error)})") from error

    def close_extras(self, **_: Any) -> None:
        """Close all environments, also if some cannot be closed; then raises what the first of them raised."""
        # Even if this raises: before 1.3, Gymnasium would close again in __del__.
        self.closed = True
        errors: list[Exception] = []
        for index, env in enumerate(self.envs):
            try:
                with user_code(lambda index=index: f"closing {self._name(index)}"):  # type: ignore[misc]
                    env.close()
            except Exception as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _room(self) -> Array:
        return np.empty((self.num_envs, *self.observations.shape), self.observations.dtype)

    def _keep(self, observations: Array, index: int, method: str, seen: object) -> None:
        """Write what a simulator's method shows into its row. Raises MisfitError if it does not fit."""
        row = observations[index]
        if type(seen) is np.ndarray and seen.dtype == row.dtype and seen.shape == row.shape and self._plain:
            row[...] = seen
            return
        try:
            row[...] = self.observations.encode(seen)
        except ValueError as error:
            raise MisfitError(f"gave an observation {error} ({method})") from error


def parts(found: object, method: str, names: tuple[str, ...]) -> tuple[Any, ...]:
    """What a method gave, if it is what Gymnasium's interface says. Raises MisfitError."""
    if not isinstance(found, tuple) or len(found) != len(names):
        what = f"{len(found)} values" if isinstance(found, tuple) else f"{type(found).__name__}"
        raise MisfitError(f"gave {what} from {method}; expected ({', '.join(names)}), Gymnasium's interface since 0.26")
    return found


def _array(value: object) -> Array | None:
    try:
        return np.asarray(value)
    except (TypeError, ValueError, RuntimeError):
        return None


def _scalar(name: str, value: object, kinds: str) -> Any:
    """The one number in `value`. Raises MisfitError if it holds none of these kinds, or several."""
    found = _array(value)
    if found is None or found.size != 1 or found.dtype.kind not in kinds:
        expected = "a number" if kinds is NUMBERS else "True or False"
        raise MisfitError(f"gave {name} of {value!r:.80}; expected {expected}")
    return found.item()


def _flag(name: str, value: object) -> bool:
    # None is what functions give that forget to say.
    return value is not None and bool(_scalar(name, value, FLAGS))
