"""Simulators: one interface over any vector environment, right at the edges of episodes.

What differs between environments is settled here, once: the autoreset mode, lost lives, clipped rewards, and the
statistics of whole episodes. The learner sees rows that are valid or not, terminated or truncated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv

from gala_mpi.envs import simulator_state
from gala_mpi.envs.background import Background
from gala_mpi.envs.checks.first_steps import FirstStepChecks
from gala_mpi.envs.finite import LARGEST_REWARD, flaws, surely_fit
from gala_mpi.envs.lives import Lives
from gala_mpi.envs.named_spaces import named
from gala_mpi.envs.restarts import Restart, Restarts, advised
from gala_mpi.envs.rows import Info, RowVectorEnv, Stepped
from gala_mpi.envs.seeding import keeping_globals, save_globals, seed_globals
from gala_mpi.envs.spaces import Actions, Array, Observations, SpaceError, arranged, part_names
from gala_mpi.envs.steps import Bools, Episode, Step, Totals
from gala_mpi.envs.supervisor import Supervisor
from gala_mpi.envs.transitions import Transcriber
from gala_mpi.envs.wrapper_chain import FIX_THE_ORDER, Chain
from gala_mpi.user_code import SimulatorError, note_progress

__all__ = ["Episode", "Simulators", "Step"]


class _EarlyReset(NamedTuple):
    """A reset that was made before it was asked for: its seed, what each group gave, and the generators after it."""

    seed: int
    begun: list[tuple[Array, Info]]
    restore_generators: Callable[[], None]


class Simulators:
    """N simulators. Each vector environment is a group of them, which steps by itself.

    All groups have the same size and spaces, else SpaceError is raised, as it is for spaces that cannot be served.
    `Lives` explains `episodic_life` and `fire_after_life`.

    Attributes:
        count: The number of rows, N. A simulator has one for each of its `agents`.
        observations: What a row shows.
        actions: What a row takes.
        chain: Facts about the wrappers.
        first: The observations of the last reset.
        checks: The warnings of the first steps.
        supervisor: Calls, restarts and closes the vector environments.
        isolated: Whether each was given a process of its own, because they share state within one.
        transcriber: Makes raw transitions, if the caller sets one before the first reset.
    """

    def __init__(
        self,
        *groups: VectorEnv[Any, Any, Any],
        clip_rewards: bool = False,
        episodic_life: bool = False,
        fire_after_life: bool = False,
        scale_actions: bool = False,
        supervisor: Supervisor | None = None,
    ) -> None:
        one = groups[0]
        self.groups = groups
        self.count = len(groups) * one.num_envs
        self.agents = one.agents if isinstance(one, RowVectorEnv) else 1
        self.observations = Observations.of(one.single_observation_space)
        self.actions = Actions.of(one.single_action_space, scaled=scale_actions)
        self.chain = _common_chain(groups)
        self.arrange(part_names(self.observations.space))
        self.observations, self.actions = named(self.observations, self.actions, self.chain.signals)
        self.first: Array | None = None
        self.checks = FirstStepChecks(len(groups), self.agents)
        self.transcriber: Transcriber | None = None
        self.supervisor = supervisor or Supervisor()
        self.isolated = False
        self._early_reset: _EarlyReset | None = None
        self._lives = Lives(self.count, episodic=episodic_life, fires=fire_after_life)
        self._totals = Totals(self.count, self.agents)
        self._clip_rewards = clip_rewards
        self._resets_next_step = _resets_next_step(one)
        # Rows whose next action is not taken: the simulator only resets, or the agent is absent.
        self._resetting = np.zeros(self.count, np.bool_)
        self._resting: Bools | None = None
        # Whether each action counts as it is, and the vector says which episodes end: a step is then a few additions.
        special = clip_rewards or episodic_life or self._resets_next_step or self.agents > 1
        self._simple = isinstance(one, RowVectorEnv) and not special
        self._all = np.ones(one.num_envs, np.bool_)
        self._ones = np.ones(one.num_envs, np.int64)
        # The number of each row's simulator.
        self._numbers = np.arange(self.count) // self.agents
        slices = [self.rows(group) for group in range(len(groups))]
        self._firsts = [rows.start // self.agents for rows in slices]
        self._views = [(self._numbers[rows], self._totals.returns[rows], self._totals.lengths[rows]) for rows in slices]

    @property
    def restarts(self) -> Restarts:
        """The restarts so far, and their limit."""
        return self.supervisor.restarts

    @property
    def background(self) -> Background[Step] | None:
        """Where the groups may step side by side, if they can."""
        return self.supervisor.background

    @property
    def present(self) -> Bools | None:
        """Which rows (N,) have an agent now; None stands for all."""
        return ~self._resetting if self.agents > 1 else None

    @property
    def oldest_episode(self) -> int:
        """The steps of the longest episode under way."""
        return int(self._totals.lengths.max())

    @property
    def under_way(self) -> list[Episode]:
        """The unfinished episodes, one of each simulator, as they stand."""
        values: list[dict[str, float]] = []
        for env in self.groups:
            values += env.values_so_far() if isinstance(env, RowVectorEnv) else [{}] * env.num_envs
        return [self._totals.so_far(number, own) for number, own in enumerate(values)]

    def rows(self, group: int) -> slice:
        """The rows of a group, of all N."""
        count = self.count // len(self.groups)
        return slice(group * count, (group + 1) * count)

    def arrange(self, names: Sequence[str]) -> None:
        """Put the parts of observations into the order of `names`, a permutation of their own. Call it before reset."""
        if len(names) > 1:
            if list(names) != list(part_names(self.observations.space)):
                self._early_reset = None
            self.observations = Observations.of(arranged(self.observations.space, names))
            for env in self.groups:
                assert isinstance(env, RowVectorEnv)
                env.arrange(self.observations.space)

    def succeed(self, old: Simulators) -> None:
        """Continue the restarts and the transitions of simulators that these replace, without their warnings."""
        self.supervisor.restarts = old.restarts
        self.transcriber = old.transcriber
        self.checks.skip_bounds()

    def rest(self, resting: Bools) -> None:
        """In an evaluation of one group: mark the simulators that have no episode to play. Their rows mean nothing."""
        (vector,) = self.groups
        if isinstance(vector, RowVectorEnv):
            vector.rest(np.flatnonzero(resting).tolist())
        self._resting = resting.repeat(self.agents)
        self._early_reset = None

    def take_restarts(self) -> list[Restart]:
        """The restarts since the last call."""
        events, self.restarts.events = self.restarts.events, []
        return events

    def offer_masks(self, seed: int) -> bool:
        """Tell whether a reset gives action masks. If the next `reset` has this seed, it takes over this one."""
        with keeping_globals():
            seed_globals(seed)
            begun = self.supervisor.reset(self.groups, self._firsts, seed)
            self._early_reset = _EarlyReset(seed, begun, save_globals())
        return any(info.get("masks") for _, info in begun)

    def reset(self, seed: int) -> Array:
        """Seed the global generators and start an episode in every simulator; returns the observations (N, ...)."""
        self.supervisor.failed_resets.raise_error()
        seed_globals(seed)
        early = self._early_reset
        self._early_reset = None
        if early is not None and early.seed == seed:
            early.restore_generators()
            begun = early.begun
        else:
            begun = self.supervisor.reset(self.groups, self._firsts, seed)
        observations = np.concatenate([shown for shown, _ in begun])
        self.first = observations
        self._require_finite("observations", observations, self._numbers)
        self.checks.after_reset(self.observations, observations, self._numbers)
        for group, (_, info) in enumerate(begun):
            rows = self.rows(group)
            self._totals.clear(rows)
            self._lives.begin(rows, info)
            self._resetting[rows] = ~info["present"] if self.agents > 1 else False
        if self.transcriber:
            self.transcriber.begin(observations)
        return observations

    def step(self, actions: Array, group: int = 0) -> Step:
        """Take the rows `actions` (n, k) of a policy in the simulators of a group. The Step has only their rows."""
        return self.take(self.actions.decode(actions), group)

    def take(self, taken: Array, group: int = 0) -> Step:
        """As `step`, with actions (n, ...) in the environment's own units, which reach it unchanged."""
        note_progress()
        resting = self._resting
        if self._lives.fires:
            taken = self._lives.with_fire(self.rows(group), taken)
        try:
            # An environment may change its action in place.
            step = self._advance(taken.copy() if self.transcriber or resting is not None else taken, group)
        except Exception as error:
            if self.supervisor.advice:
                advised(error, self.supervisor.advice)
            raise
        if resting is not None:
            step.valid = step.valid & ~resting[self.rows(group)]
            step.taken = taken
        if self.transcriber:
            step.transitions = self.transcriber.note(self.rows(group), taken, step.raw_rewards, step, step.finals)
            if resting is not None:
                self.transcriber.skipped[self.rows(group)] -= resting[self.rows(group)]
        if self.checks.watches_steps:
            self.checks.after_step(self.observations, step.observations, self._views[group][0], group)
        return step

    def _advance(self, actions: Array, group: int) -> Step:
        env = self.groups[group]
        first = self._firsts[group]
        stepped, broken = self.supervisor.step(env, group, first, actions)
        info = stepped[4]
        if "ended" in info and isinstance(env, RowVectorEnv) and not self._resets_next_step:
            assert self.first is not None
            lost = self.supervisor.failed_resets.note(env, group, first, stepped, self.first[self.rows(group)])
            broken = sorted(lost.union(broken))
        step = self._simple_step(stepped, group) if self._simple and not broken else self._step(stepped, group, broken)
        step.raw_rewards = stepped[1]
        step.finals = None if self._resets_next_step else info.get("final_obs")
        return step

    def _simple_step(self, stepped: Stepped, group: int) -> Step:
        observations, rewards, terminated, truncated, info = stepped
        numbers, returns, lengths = self._views[group]
        if not (surely_fit(rewards, LARGEST_REWARD) and surely_fit(observations)):
            self._require_finite("rewards", rewards, numbers)
            self._require_finite("observations", observations, numbers)
        returns += rewards
        lengths += self._ones
        step = Step(observations, rewards.astype(np.float32), terminated, truncated, self._all, terminated, None, [])
        if ended := info.get("ended"):
            step.episodes = self._finish(group, ended)
            if np.count_nonzero(truncated):
                self.checks.note_flags(terminated, truncated)
                step.over = terminated | truncated
                step.truncated = truncated & ~terminated
                step.final_observations = self._finals(info.get("final_obs"), step.truncated, numbers)
        return step

    def _step(self, stepped: Stepped, group: int, broken: list[int]) -> Step:
        observations, rewards, terminated, truncated, info = stepped
        numbers, returns, lengths = self._views[group]
        rows = self.rows(group)
        resetting = self._resetting[rows]
        unbroken = self._cut_off(stepped, broken) if broken else self._all
        # A row that only resets belongs to no episode: neither its reward nor its flags count.
        playing = ~resetting
        valid = playing & unbroken & ~self._lives.fire_next[rows]
        learned = np.sign(rewards) if self._clip_rewards else rewards
        self._require_finite("rewards", learned, numbers)
        self._require_finite("observations", observations, numbers)
        self.checks.note_flags(terminated, truncated)
        truncated = truncated & ~terminated & playing
        terminated = terminated & playing
        over = terminated | truncated
        final = self._finals(observations if self._resets_next_step else info.get("final_obs"), truncated, numbers)
        terminated |= self._lives.lost(rows, info, playing & ~over)
        ended = info.get("ended", {})
        present = None
        if self.agents > 1:
            present = info["present"]
            begun = over | resetting
            returns += rewards
            lengths += unbroken
            self._totals.took_part[rows] |= valid
            resetting[:] = ~present
        else:
            begun = ~playing if self._resets_next_step else over
            returns += np.where(playing, rewards, 0)
            lengths += playing & unbroken
            ended = {row: ended.get(row, {}) for row in over.nonzero()[0].tolist()}
            resetting[:] = over & self._resets_next_step
        episodes = self._finish(group, ended, broken)
        return Step(
            observations, learned.astype(np.float32), terminated, truncated, valid, begun, final, episodes, present
        )

    def _cut_off(self, stepped: Stepped, broken: list[int]) -> Bools:
        """Turn the step of these simulators into a truncation without reward; returns the rows of the others."""
        observations, rewards, terminated, truncated, info = stepped
        lost = np.isin(np.arange(len(rewards)) // self.agents, broken)
        rewards[lost] = 0
        terminated[lost] = False
        truncated[lost] = True
        finals = info.setdefault("final_obs", np.empty(len(rewards), object))
        for row in np.flatnonzero(lost):
            finals[row] = observations[row]
        info.setdefault("ended", {}).update({index: {} for index in broken})
        return ~lost

    def _finals(self, source: Any, truncated: Bools, numbers: Array) -> Array | None:
        if not (rows := truncated.nonzero()[0].tolist()):
            return None
        final = np.array([source[row] for row in rows])
        self._require_finite("final observations", final, numbers[truncated])
        return final

    def _finish(
        self, group: int, ended: Mapping[int, Mapping[str, float]], broken: Sequence[int] = ()
    ) -> list[Episode]:
        """The episodes that have `ended`, by their index in the group. One that broke in its first step is none."""
        episodes = []
        for index, values in ended.items():
            episode = self._totals.finish(self._firsts[group] + index, values, broken=index in broken)
            if episode.length:
                episodes.append(episode)
            if not episode.broken:
                self.checks.note_episode(values)
        return episodes

    def _require_finite(self, name: str, values: Array, numbers: Array) -> None:
        """Raise SimulatorError if a value is not finite, or too large. Row i is of simulator `numbers[i]`."""
        for row, text in flaws(name, values, self.observations):
            group, index = divmod(int(numbers[row]), self.groups[0].num_envs // self.agents)
            quoted = env.last_words(index) if isinstance(env := self.groups[group], RowVectorEnv) else ""
            raise SimulatorError(f"simulator {numbers[row]} of this rank {text}{quoted}")

    def state(self) -> dict[str, Array] | None:
        """All that the next step depends on, by names, or None if the simulators cannot be saved."""
        state = None if self.supervisor.failed_resets.errors else simulator_state.save(self.groups)
        return None if state is None else state | {name: own.copy() for name, own in self._own_state().items()}

    def restore(self, state: Mapping[str, Array]) -> None:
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

    def _own_state(self) -> dict[str, Array]:
        return {
            "returns": self._totals.returns,
            "lengths": self._totals.lengths,
            "lives": self._lives.left,
            "resetting": self._resetting,
            "fire_next": self._lives.fire_next,
            **({"transcribed": self.transcriber.shown} if self.transcriber else {}),
        }

    def close(self) -> None:
        """Free the simulators, and end the programs that they have started."""
        self.supervisor.close(self.groups)
        # ALE's library prints what is still there when the process ends.
        self.groups = ()


def _common_chain(groups: Sequence[VectorEnv[Any, Any, Any]]) -> Chain:
    """The facts about the wrappers of all groups. Raises SpaceError if the groups differ."""
    spaces = [(env.single_observation_space, env.single_action_space, env.num_envs) for env in groups]
    if any(others != spaces[0] for others in spaces):
        raise SpaceError("its simulators differ; they must all have the same spaces")
    chain = groups[0].chain if isinstance(groups[0], RowVectorEnv) else Chain()
    if any(isinstance(env, RowVectorEnv) and env.chain.flattened != chain.flattened for env in groups):
        raise SpaceError(f"its simulator groups flatten a Dict in different orders; {FIX_THE_ORDER}")
    return chain


def _resets_next_step(vector: VectorEnv[Any, Any, Any]) -> bool:
    mode = vector.metadata["autoreset_mode"]
    if mode not in (AutoresetMode.NEXT_STEP, AutoresetMode.SAME_STEP):
        raise ValueError(f"autoreset mode {mode} is not handled; expected NEXT_STEP or SAME_STEP")
    return bool(mode == AutoresetMode.NEXT_STEP)
