"""Simulators: one interface over ALE's vector environment and Gymnasium's, right at the edges of episodes.

What differs between environments is settled here, once: the autoreset mode, lost lives, clipped rewards,
and statistics of whole games. The learner sees rows that are valid or not, terminated or truncated.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
from gymnasium.vector import AutoresetMode, VectorEnv

from gala_mpi.learning.envs import simulator_state
from gala_mpi.learning.envs.seeding import seed_globals
from gala_mpi.learning.envs.spaces import Actions, Observations, SpaceError, arranged, part_names
from gala_mpi.learning.envs.vector_env import RowVectorEnv
from gala_mpi.learning.envs.wrapper_chain import FIX_THE_ORDER, Chain
from gala_mpi.user_code import SimulatorError, summary

Bools = npt.NDArray[np.bool_]
Integers = npt.NDArray[np.int64]
FIRE = 1
# The square of a return, of many such rewards, is still far from what float32 cannot hold.
LARGEST_REWARD = 1e15
LARGEST_OBSERVATION = float(np.finfo(np.float32).max)
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Episode:
    """A finished game: its simulator, the sum of its unclipped rewards, and its length in agent steps."""

    env_index: int
    episode_return: float
    length: int
    values: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The user's metrics: those of `is_success` and the keys of --log-info that the episode gave. All are finite."""


@dataclass(frozen=True)
class Step:
    """What one step of N simulators gave; arrays are (N,) but for the observations (N, ...).

    `valid` is False where the policy's action was not taken: such a row belongs in no loss. A row is never
    both terminated and truncated. `over` is True where a whole game, and not only a life, has ended and
    `observations` shows the next one's first: what a policy remembers, it forgets there. `final_observations`
    holds, for the truncated rows in order, the observation to bootstrap from.
    """

    observations: npt.NDArray[Any]
    rewards: npt.NDArray[np.float32]
    terminated: Bools
    truncated: Bools
    valid: Bools
    over: Bools
    final_observations: npt.NDArray[Any] | None
    episodes: list[Episode] = field(default_factory=list)


class Simulators:
    """N simulators: what they show and take is told by `observations` and `actions`.

    Each vector environment is a group of them, which steps by itself; all are of one size, and have the same spaces.
    `episodic_life` ends the learner's return at each lost life, while the game goes on and its statistics
    with it. `fire_after_life` presses FIRE after a lost life, as some games wait for it.
    """

    def __init__(
        self,
        *groups: VectorEnv[Any, Any, Any],
        clip_rewards: bool = False,
        episodic_life: bool = False,
        fire_after_life: bool = False,
        scale_actions: bool = False,
    ) -> None:
        """Raises SpaceError if the environment's spaces cannot be served."""
        self.groups, one = groups, groups[0]
        self.count = len(groups) * one.num_envs
        self.observations = Observations.of(one.single_observation_space)
        self.actions = Actions.of(one.single_action_space, scaled=scale_actions)
        spaces = [(env.single_observation_space, env.single_action_space) for env in groups]
        if any(others != spaces[0] for others in spaces):
            raise SpaceError("its simulators differ; they must all have the same spaces")
        self.chain = one.chain if isinstance(one, RowVectorEnv) else Chain()
        if any(isinstance(env, RowVectorEnv) and env.chain.flattened != self.chain.flattened for env in groups):
            raise SpaceError(f"its simulator groups flatten a Dict in different orders; {FIX_THE_ORDER}")
        self.arrange(part_names(self.observations.space))
        self.first: npt.NDArray[Any] | None = None
        """The observations of the last reset."""
        mode = one.metadata["autoreset_mode"]
        if mode not in (AutoresetMode.NEXT_STEP, AutoresetMode.SAME_STEP):
            raise ValueError(f"autoreset mode {mode} is not handled; expected NEXT_STEP or SAME_STEP")
        self._resets_next_step = mode == AutoresetMode.NEXT_STEP
        self._clip_rewards, self._episodic_life = clip_rewards, episodic_life
        self._fire_after_life = fire_after_life
        self.looks = len(groups)
        """After so many more steps observations are compared with their space: after each group's first."""
        self.outside: str | None = None
        """Which simulator began with a value outside its space, if one did. The first step tells it."""
        self._numbers = np.arange(self.count)
        self._returns = np.zeros(self.count)
        self._lengths = np.zeros(self.count, np.int64)
        self._lives = np.zeros(self.count, np.int64)
        self._resetting = np.zeros(self.count, np.bool_)
        self._fire_next = np.zeros(self.count, np.bool_)

    def arrange(self, names: Sequence[str]) -> None:
        """Put the parts of observations into the order of `names`, a permutation of their own. Call it before reset."""
        if len(names) > 1:
            self.observations = Observations.of(arranged(self.observations.space, names))
            for env in self.groups:
                assert isinstance(env, RowVectorEnv)
                env.arrange(self.observations.space)

    def reset(self, seed: int) -> npt.NDArray[Any]:
        """Seed the global generators and start an episode in every simulator; returns the observations (N, ...)."""
        seed_globals(seed)
        # Each simulator has a seed of its own, whichever group it is in.
        begun = [env.reset(seed=seed + self.rows(group).start) for group, env in enumerate(self.groups)]
        observations = self.first = np.concatenate([shown for shown, _ in begun])
        self._check("observations", observations, self._numbers)
        if self.looks:
            self.outside = self._outside(observations, self._numbers)
        self._returns[:], self._lengths[:] = 0, 0
        self._resetting[:], self._fire_next[:] = False, False
        for group, (_, info) in enumerate(begun):
            if self._episodic_life and "lives" in info:
                self._lives[self.rows(group)] = info["lives"]
        return observations

    def rows(self, group: int) -> slice:
        """The simulators of a group, of all N."""
        count = self.count // len(self.groups)
        return slice(group * count, (group + 1) * count)

    def step(self, actions: npt.NDArray[Any], group: int = 0) -> Step:
        """Take the rows `actions` (n, k) of a policy in the simulators of a group, of which alone the Step tells."""
        rows = self.rows(group)
        numbers = self._numbers[rows]
        resetting, fire_next = self._resetting[rows], self._fire_next[rows]
        valid = ~(resetting | fire_next)
        taken = self.actions.decode(actions)
        if self._fire_after_life and fire_next.any():
            taken = np.where(fire_next, FIRE, taken)
        observations, rewards, terminated, truncated, info = self.groups[group].step(taken)
        learned = np.sign(rewards) if self._clip_rewards else rewards
        self._check("rewards", learned, numbers, LARGEST_REWARD)
        self._check("observations", observations, numbers)
        if self.looks:
            self._compare(observations, numbers)
        # A row that only resets belongs to no game: neither its reward nor its flags count.
        playing = ~resetting
        terminated, truncated = terminated & playing, truncated & ~terminated & playing
        over = terminated | truncated
        self._returns[rows] += np.where(playing, rewards, 0)
        self._lengths[rows] += playing
        episodes = self._finish(numbers[over])
        lost_life = self._lost_lives(info, over, rows)
        final = None
        if truncated.any():
            source = observations if self._resets_next_step else info["final_obs"]
            final = np.stack([source[row] for row in np.flatnonzero(truncated)])
            self._check("final observations", final, numbers[truncated])
        begun = ~playing if self._resets_next_step else over
        resetting[:] = over & self._resets_next_step
        fire_next[:] = lost_life & self._fire_after_life
        return Step(
            observations=observations,
            rewards=learned.astype(np.float32),
            terminated=terminated | (lost_life & ~over),
            truncated=truncated,
            valid=valid,
            over=begun,
            final_observations=final,
            episodes=episodes,
        )

    def _compare(self, observations: npt.NDArray[Any], numbers: Integers) -> None:
        """Warn of a value outside its space. Good tasks leave it now and then: what is wrong with one shows at once."""
        self.looks -= 1
        if found := self.outside or self._outside(observations, numbers):
            self.looks = 0
            log.warning("%s: inputs may be scaled by its bounds, so give it the true ones", found)

    def _outside(self, observations: npt.NDArray[Any], numbers: Integers) -> str | None:
        if (found := self.observations.outside(observations)) is None:
            return None
        row, what = found
        return f"simulator {numbers[row]} of this rank gave an observation outside its space ({what})"

    def _check(
        self, name: str, values: npt.NDArray[Any], numbers: Integers, largest: float = LARGEST_OBSERVATION
    ) -> None:
        """Raise SimulatorError if a value is not finite, or too large: one such row would make all parameters so.

        Row i is of simulator `numbers[i]`.
        """
        if values.dtype.kind != "f":
            return
        finite = np.isfinite(values)
        fits = finite
        if values.dtype.itemsize > 4 or largest < LARGEST_OBSERVATION:
            fits = finite & (np.abs(values) <= largest)
        if fits.all():
            return
        row, column = map(int, np.argwhere(~fits.reshape(len(values), -1))[0])
        value = values.reshape(len(values), -1)[row, column]
        gave = f"simulator {numbers[row]} of this rank gave {name}"
        where = "" if name == "rewards" else f"{self.observations.element(column)} is "
        if not np.isfinite(value):
            raise SimulatorError(f"{gave} that are not finite ({where}{value}): fix the environment")
        place = f"{where}{value:g}, above {largest:.2g}"
        raise SimulatorError(f"{gave} whose value or square overflows float32 ({place}): scale them in a wrapper")

    def state(self) -> dict[str, npt.NDArray[Any]] | None:
        """All that the next step depends on, by names, or None if the simulators cannot be saved."""
        state = simulator_state.save(self.groups)
        return None if state is None else state | {name: own.copy() for name, own in self._own_state().items()}

    def restore(self, state: Mapping[str, npt.NDArray[Any]]) -> None:
        """Take over what `state` gave, after a reset. Raises ValueError if it is that of other simulators."""
        own = self._own_state()
        for name, values in own.items():
            found = state.get(name)
            if found is None or found.shape != values.shape or found.dtype != values.dtype:
                raise ValueError("the state is not one of these simulators")
            if not np.isfinite(found).all():
                raise ValueError(f"the state of {name} is not finite")
        simulator_state.restore(self.groups, {name: values for name, values in state.items() if name not in own})
        for name, values in own.items():
            values[:] = state[name]

    def _own_state(self) -> dict[str, npt.NDArray[Any]]:
        return {
            "returns": self._returns,
            "lengths": self._lengths,
            "lives": self._lives,
            "resetting": self._resetting,
            "fire_next": self._fire_next,
        }

    @property
    def under_way(self) -> list[Episode]:
        """The games that go on, one of each simulator, as they stand."""
        return self._games(range(self.count))

    def _games(self, indices: Iterable[int]) -> list[Episode]:
        return [Episode(int(i), float(self._returns[i]), int(self._lengths[i])) for i in indices]

    def _finish(self, over: Integers) -> list[Episode]:
        """The games that ended on this step, by their simulators, which begin new ones."""
        episodes = self._games(over)
        self._returns[over], self._lengths[over] = 0, 0
        return episodes

    def _lost_lives(self, info: dict[str, Any], over: Bools, rows: slice) -> Bools:
        """Those `rows` that lost a life and play on."""
        if not self._episodic_life or "lives" not in info:
            return np.zeros_like(over)
        lost = (info["lives"] < self._lives[rows]) & ~over & ~self._resetting[rows]
        self._lives[rows] = info["lives"]
        return np.asarray(lost, np.bool_)

    def close(self) -> None:
        """Free the simulators. What goes wrong with that is a warning: all has been learned by then."""
        for env in self.groups:
            try:
                env.close()
            except Exception as error:
                log.warning("the simulators could not be closed (%s)", summary(error))
        # ALE's library prints what is still there when the process ends.
        self.groups = ()
