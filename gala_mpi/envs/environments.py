"""Simulators: one interface over ALE's vector environment and Gymnasium's, right at the edges of episodes.

What differs between environments is settled here, once: the autoreset mode, lost lives, clipped rewards,
and statistics of whole games. The learner sees rows that are valid or not, terminated or truncated.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
from gymnasium.vector import AutoresetMode, VectorEnv

from gala_mpi.envs import simulator_state
from gala_mpi.envs.background import Background
from gala_mpi.envs.checks.faint_signals import ShownSignals
from gala_mpi.envs.failed_resets import FailedResets
from gala_mpi.envs.finite import LARGEST_REWARD, flaws, surely_fit
from gala_mpi.envs.instance import Site
from gala_mpi.envs.masks import HINT
from gala_mpi.envs.named_spaces import named
from gala_mpi.envs.restarts import Restart, Restarts, advised
from gala_mpi.envs.rows import RowVectorEnv, Stepped
from gala_mpi.envs.seeding import seed_globals
from gala_mpi.envs.spaces import Actions, Observations, SpaceError, arranged, part_names
from gala_mpi.envs.transitions import Transcriber
from gala_mpi.envs.wrapper_chain import FIX_THE_ORDER, Chain
from gala_mpi.user_code import SimulatorError, note_progress, summary

Bools = npt.NDArray[np.bool_]
Integers = npt.NDArray[np.int64]
FIRE = 1
BOTH_FLAGS = (
    "the environment sets both terminated and truncated, which counts as terminated: no value is bootstrapped. At a "
    "time limit set only truncated, unless the task itself ends there"
)
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Episode:
    """A finished game: its simulator, the sum of its unclipped rewards, and its length in agent steps.

    Of several agents the return is the mean over those that took part, and the length counts the simulator's steps.
    """

    env_index: int
    episode_return: float
    length: int
    values: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The user's metrics: those of `is_success` and the keys of --log-info that the episode gave. All are finite."""
    broken: bool = False
    """Whether a restart of its simulator has truncated it."""


@dataclass
class Step:
    """What one step of N simulators gave; arrays are (N,) but for the observations (N, ...).

    `valid` is False where the policy's action was not taken: such a row belongs in no loss. A row is never
    both terminated and truncated. `over` is True where a whole game, and not only a life, has ended and
    `observations` shows the next one's first: what a policy remembers, it forgets there. `final_observations`
    holds, for the truncated rows in order, the observation to bootstrap from.

    A step that a restart has broken is truncated and not valid: the return before it bootstraps from this row's own
    value, and its final observation means nothing. `present` is False where no agent is there to see the observation;
    None stands for all True. Arrays must not be changed.
    """

    observations: npt.NDArray[Any]
    rewards: npt.NDArray[np.float32]
    terminated: Bools
    truncated: Bools
    valid: Bools
    over: Bools
    final_observations: npt.NDArray[Any] | None
    episodes: list[Episode] = field(default_factory=list)
    present: Bools | None = None
    transitions: npt.NDArray[np.void] | None = None
    """The valid rows as raw transitions, if the simulators have a `transcriber`."""
    taken: npt.NDArray[Any] | None = None
    """In an evaluation: the actions as the environment got them."""
    raw_rewards: Any = None
    finals: Any = None
    """As the vector gave them: rewards, and by row the last observation that a reset hides, or None."""


class Simulators:
    """N simulators: what they show and take is told by `observations` and `actions`.

    Each vector environment is a group of them, which steps by itself; all are of one size, and have the same spaces.
    `episodic_life` ends the learner's return at each lost life, while the game goes on and its statistics
    with it. `fire_after_life` presses FIRE after a lost life, as some games wait for it.

    A simulator has a row for each of its `agents`, and `count` counts rows. `keys` are those of --log-info. `advice`
    is added to the error of a step.
    """

    def __init__(
        self,
        *groups: VectorEnv[Any, Any, Any],
        clip_rewards: bool = False,
        episodic_life: bool = False,
        fire_after_life: bool = False,
        scale_actions: bool = False,
        restarts: Restarts | None = None,
        keys: Sequence[str] = (),
        advice: str = "",
    ) -> None:
        """Raises SpaceError if the environment's spaces cannot be served."""
        self.groups, one = groups, groups[0]
        self.count = len(groups) * one.num_envs
        self.agents = one.agents if isinstance(one, RowVectorEnv) else 1
        self.restarts, self._awaited, self._advice = restarts or Restarts(0, Site()), keys, advice
        self._failed_resets = FailedResets()
        self.hints = False
        """Whether the next reset is to warn of action masks that are not used."""
        self.checks_flags, self._both_flags = False, 0
        """Whether truncations are still to be checked for a `terminated` beside them."""
        self.after_close: Callable[[], object] = lambda: None
        self.marking: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        """The simulators' code runs within it, so that the programs that it starts end with the rank."""
        self.transcriber: Transcriber | None = None
        """Set it before the first reset."""
        self.resting: Bools | None = None
        """In an evaluation: the rows (N,) that have no episode to play. What they show means nothing."""
        self.signals: ShownSignals | None = None
        """Gets the first observations of group 0, to warn of a signal that rounding hides."""
        self.background: Background[Step] | None = None
        """Where the groups may step side by side."""
        self.observations = Observations.of(one.single_observation_space)
        self.actions = Actions.of(one.single_action_space, scaled=scale_actions)
        spaces = [(env.single_observation_space, env.single_action_space, env.num_envs) for env in groups]
        if any(others != spaces[0] for others in spaces):
            raise SpaceError("its simulators differ; they must all have the same spaces")
        self.chain = one.chain if isinstance(one, RowVectorEnv) else Chain()
        if any(isinstance(env, RowVectorEnv) and env.chain.flattened != self.chain.flattened for env in groups):
            raise SpaceError(f"its simulator groups flatten a Dict in different orders; {FIX_THE_ORDER}")
        self.arrange(part_names(self.observations.space))
        self.observations, self.actions = named(self.observations, self.actions, self.chain.signals)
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
        self._numbers = np.arange(self.count) // self.agents
        self._returns = np.zeros(self.count)
        self._lengths = np.zeros(self.count, np.int64)
        self._lives = np.zeros(self.count, np.int64)
        # Rows whose next action is not taken: the simulator only resets, or the agent is absent.
        self._resetting = np.zeros(self.count, np.bool_)
        self._fire_next = np.zeros(self.count, np.bool_)
        self._took_part = np.zeros(self.count, np.bool_)
        # Whether each action counts as it is, and the vector says which episodes end: a step is then a few additions.
        special = clip_rewards or episodic_life or self._resets_next_step or self.agents > 1
        self._simple = isinstance(one, RowVectorEnv) and not special
        self._all, self._ones = np.ones(one.num_envs, np.bool_), np.ones(one.num_envs, np.int64)
        rows = map(self.rows, range(len(groups)))
        self._views = [(self._numbers[own], self._returns[own], self._lengths[own]) for own in rows]

    def arrange(self, names: Sequence[str]) -> None:
        """Put the parts of observations into the order of `names`, a permutation of their own. Call it before reset."""
        if len(names) > 1:
            self.observations = Observations.of(arranged(self.observations.space, names))
            for env in self.groups:
                assert isinstance(env, RowVectorEnv)
                env.arrange(self.observations.space)

    def reset(self, seed: int) -> npt.NDArray[Any]:
        """Seed the global generators and start an episode in every simulator; returns the observations (N, ...)."""
        self._failed_resets.raise_error()
        seed_globals(seed)
        # Each simulator has a seed of its own, whichever group it is in.
        each = self.background.pool.map if self.background else map
        with self.marking:
            begun = list(
                each(lambda group: self.groups[group].reset(seed=seed + self._first(group)), range(len(self.groups)))
            )
            for group, env in enumerate(self.groups):
                if self.restarts.limit and isinstance(env, RowVectorEnv):
                    self.restarts.after_reset(env, self._first(group), *begun[group])
        observations = self.first = np.concatenate([shown for shown, _ in begun])
        self._check("observations", observations, self._numbers)
        if self.looks:
            self.outside = self._outside(observations, self._numbers)
        if self.hints and self.actions.choices and any(info.get("masks") for _, info in begun):
            self.hints = False
            log.warning(HINT)
        self._returns[:], self._lengths[:] = 0, 0
        self._resetting[:], self._fire_next[:], self._took_part[:] = False, False, False
        for group, (_, info) in enumerate(begun):
            if self._episodic_life and "lives" in info:
                self._lives[self.rows(group)] = info["lives"]
            if self.agents > 1:
                self._resetting[self.rows(group)] = ~info["present"]
        if self.transcriber:
            self.transcriber.begin(observations)
        return observations

    @property
    def present(self) -> Bools | None:
        """Which rows (N,) have an agent now; None stands for all."""
        return ~self._resetting if self.agents > 1 else None

    @property
    def oldest_episode(self) -> int:
        """The steps of the longest episode under way."""
        return int(self._lengths.max())

    def take_restarts(self) -> list[Restart]:
        """The restarts since the last call."""
        events, self.restarts.events = self.restarts.events, []
        return events

    def _first(self, group: int) -> int:
        return int(self.rows(group).start) // self.agents

    def rows(self, group: int) -> slice:
        """The simulators of a group, of all N."""
        count = self.count // len(self.groups)
        return slice(group * count, (group + 1) * count)

    def step(self, actions: npt.NDArray[Any], group: int = 0) -> Step:
        """Take the rows `actions` (n, k) of a policy in the simulators of a group, of which alone the Step tells."""
        return self.take(self.actions.decode(actions), group)

    def take(self, taken: npt.NDArray[Any], group: int = 0) -> Step:
        """As `step`, with actions (n, ...) in the environment's own units, which reach it unchanged."""
        note_progress()
        env, resting = self.groups[group], self.resting
        if self._fire_after_life and np.count_nonzero(fire_next := self._fire_next[self.rows(group)]):
            taken = np.where(fire_next, FIRE, taken)
        try:
            if self._failed_resets.errors:
                # Groups that take turns finish their round, so that its steps are counted.
                self._failed_resets.raise_error(group if group or self.background else None)
            with self.marking:
                # An environment may change its action in place.
                stepped, broken = env.step(taken.copy() if self.transcriber or resting is not None else taken), []
                if self.restarts.limit and isinstance(env, RowVectorEnv):
                    broken = self.restarts.after_step(env, self._first(group), stepped)
            if "ended" in stepped[4] and isinstance(env, RowVectorEnv) and not self._resets_next_step:
                assert self.first is not None
                lost = self._failed_resets.note(env, group, self._first(group), stepped, self.first[self.rows(group)])
                broken = sorted(lost.union(broken))
            step = (
                self._simple_step(stepped, group) if self._simple and not broken else self._step(stepped, group, broken)
            )
        except Exception as error:
            if self._advice:
                advised(error, self._advice)
            raise
        if resting is not None:
            step.valid, step.taken = step.valid & ~resting[self.rows(group)], taken
        step.raw_rewards, step.finals = stepped[1], None if self._resets_next_step else stepped[4].get("final_obs")
        if self.transcriber:
            step.transitions = self.transcriber.note(self.rows(group), taken, step.raw_rewards, step, step.finals)
            if resting is not None:
                self.transcriber.skipped[self.rows(group)] -= resting[self.rows(group)]
        if self.signals and not group and not self.signals.note(step.observations):
            self.signals = None
        if self.looks > 0:
            self._compare(step.observations, self._views[group][0])
        return step

    def _simple_step(self, stepped: Stepped, group: int) -> Step:
        observations, rewards, terminated, truncated, info = stepped
        numbers, returns, lengths = self._views[group]
        if not (surely_fit(rewards, LARGEST_REWARD) and surely_fit(observations)):
            self._check("rewards", rewards, numbers)
            self._check("observations", observations, numbers)
        returns += rewards
        lengths += self._ones
        step = Step(observations, rewards.astype(np.float32), terminated, truncated, self._all, terminated, None, [])
        if ended := info.get("ended"):
            step.episodes = self._finish(self._first(group), ended)
            if np.count_nonzero(truncated):
                self._check_flags(terminated, truncated)
                step.over, step.truncated = terminated | truncated, truncated & ~terminated
                step.final_observations = self._finals(info.get("final_obs"), step.truncated, numbers)
        return step

    def _step(self, stepped: Stepped, group: int, broken: list[int]) -> Step:
        observations, rewards, terminated, truncated, info = stepped
        rows, (numbers, returns, lengths) = self.rows(group), self._views[group]
        resetting, fire_next = self._resetting[rows], self._fire_next[rows]
        sound = self._cut_off(stepped, broken) if broken else self._all
        # A row that only resets belongs to no game: neither its reward nor its flags count.
        playing = ~resetting
        valid = playing & sound & ~fire_next
        learned = np.sign(rewards) if self._clip_rewards else rewards
        self._check("rewards", learned, numbers)
        self._check("observations", observations, numbers)
        self._check_flags(terminated, truncated)
        terminated, truncated = terminated & playing, truncated & ~terminated & playing
        over, ended, present = terminated | truncated, info.get("ended", {}), None
        final = self._finals(observations if self._resets_next_step else info.get("final_obs"), truncated, numbers)
        lost_life = self._lost_lives(info, over, rows)
        if self.agents > 1:
            present, begun = info["present"], over | resetting
            returns += rewards
            lengths += sound
            self._took_part[rows] |= valid
            resetting[:] = ~present
        else:
            begun = ~playing if self._resets_next_step else over
            returns += np.where(playing, rewards, 0)
            lengths += playing & sound
            ended = {row: ended.get(row, {}) for row in over.nonzero()[0].tolist()}
            resetting[:] = over & self._resets_next_step
            fire_next[:] = lost_life & self._fire_after_life
        episodes = self._finish(self._first(group), ended, broken)
        terminated |= lost_life
        return Step(
            observations, learned.astype(np.float32), terminated, truncated, valid, begun, final, episodes, present
        )

    def _check_flags(self, terminated: Bools, truncated: Bools) -> None:
        """Warn if the first truncations all terminate too. A single episode may do both by chance."""
        if self.checks_flags:
            self.checks_flags = bool(terminated[truncated].all())
            self._both_flags += int(truncated.sum())
            if self.checks_flags and self._both_flags > self.agents:
                self.checks_flags = False
                log.warning(BOTH_FLAGS)

    def _cut_off(self, stepped: Stepped, broken: list[int]) -> Bools:
        """Turn the step of these simulators into a truncation without reward; which rows are of the others."""
        observations, rewards, terminated, truncated, info = stepped
        lost = np.isin(np.arange(len(rewards)) // self.agents, broken)
        rewards[lost], terminated[lost], truncated[lost] = 0, False, True
        finals = info.setdefault("final_obs", np.empty(len(rewards), object))
        for row in np.flatnonzero(lost):
            finals[row] = observations[row]
        info.setdefault("ended", {}).update({index: {} for index in broken})
        return ~lost

    def _finals(self, source: Any, truncated: Bools, numbers: Integers) -> npt.NDArray[Any] | None:
        if not (rows := truncated.nonzero()[0].tolist()):
            return None
        final = np.array([source[row] for row in rows])
        self._check("final observations", final, numbers[truncated])
        return final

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

    def _check(self, name: str, values: npt.NDArray[Any], numbers: Integers) -> None:
        """Raise SimulatorError if a value is not finite, or too large. Row i is of simulator `numbers[i]`."""
        for row, text in flaws(name, values, self.observations):
            group, index = divmod(int(numbers[row]), self.groups[0].num_envs // self.agents)
            quoted = env.last_words(index) if isinstance(env := self.groups[group], RowVectorEnv) else ""
            raise SimulatorError(f"simulator {numbers[row]} of this rank {text}{quoted}")

    def state(self) -> dict[str, npt.NDArray[Any]] | None:
        """All that the next step depends on, by names, or None if the simulators cannot be saved."""
        state = None if self._failed_resets.errors else simulator_state.save(self.groups)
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
            **({"transcribed": self.transcriber.shown} if self.transcriber else {}),
        }

    @property
    def under_way(self) -> list[Episode]:
        """The games that go on, one of each simulator, as they stand."""
        values: list[dict[str, float]] = []
        for env in self.groups:
            values += env.values_so_far() if isinstance(env, RowVectorEnv) else [{}] * env.num_envs
        return [Episode(number, *self._totals(number), own) for number, own in enumerate(values)]

    def _totals(self, number: int) -> tuple[float, int]:
        """Return and length of a simulator's episode so far."""
        if self.agents == 1:
            return float(self._returns[number]), int(self._lengths[number])
        rows = slice(number * self.agents, (number + 1) * self.agents)
        return float(self._returns[rows].sum() / max(self._took_part[rows].sum(), 1)), int(self._lengths[rows.start])

    def _finish(
        self, first: int, ended: Mapping[int, Mapping[str, float]], broken: Sequence[int] = ()
    ) -> list[Episode]:
        """The episodes that `ended`, by indices from `first` on. One that broke in its first step is none."""
        episodes = []
        for index, values in ended.items():
            number = first + index
            episode = Episode(number, *self._totals(number), values, index in broken)
            rows = slice(number * self.agents, (number + 1) * self.agents)
            self._returns[rows], self._lengths[rows], self._took_part[rows] = 0, 0, False
            if episode.length:
                episodes.append(episode)
            if self._awaited and not episode.broken:
                for key in (key for key in self._awaited if key not in values):
                    log.warning("--log-info: the first episode gave no finite number as info[%r]; check the key", key)
                self._awaited = ()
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
        if self.background:
            self.background.settle()
        self._failed_resets.warn()
        for env in self.groups:
            try:
                env.close()
            except Exception as error:
                log.warning("the simulators could not be closed (%s)", summary(error))
        # ALE's library prints what is still there when the process ends.
        self.groups = ()
        if self.background:
            self.background.pool.shutdown()
        self.after_close()
