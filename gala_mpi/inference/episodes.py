"""Whole episodes of a policy, so that the result depends neither on how long they take nor on who plays them. Local.

Episodes come in blocks of BLOCK_SIZE. A block has a seed, from which each of its episodes has its own. They are played
side by side, in several rounds if there are fewer simulators. A round ends with its last episode, so short episodes
count no more than long ones. Ranks share rounds, and any number of ranks and simulators plays the same episodes.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.environments import Episode, Simulators, Step
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.spaces import Array
from gala_mpi.episode_means import SUCCESS, info_means
from gala_mpi.inference.actuation import Actuation, Odometer
from gala_mpi.inference.baselines import Baseline
from gala_mpi.inference.trajectory import Trajectory
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import BLOCK_SIZE, Player

# Agent steps of an episode without a known limit: half an hour of an Atari game.
LONGEST_EPISODE = 27_000
AroundStep = Callable[[int], AbstractContextManager[object]]
Show = Callable[[], None]


@dataclass(frozen=True)
class PlayedEpisode:
    """An episode: its number among those of a policy, the sum of its unclipped rewards, and its length in agent steps.

    `cut`: it was ended after the most steps that were allowed, and counts as it stood. `trace` is a digest of
    its actions and rewards under --greedy: episodes that repeat each other have the same. `values` are those of the
    logged info keys. Only the first episode has a `trajectory`, and only if the rules ask for it. `start` is a digest
    of its first observation, and `course` one of all its observations, actions and rewards. `actuation` is None for
    discrete actions.
    """

    number: int
    episode_return: float
    length: int
    cut: bool
    trace: bytes = field(default=b"", compare=False, repr=False)
    values: Mapping[str, float] = field(default_factory=dict, hash=False)
    trajectory: Trajectory | None = field(default=None, compare=False, repr=False)
    start: bytes = field(default=b"", compare=False, repr=False)
    course: bytes = field(default=b"", compare=False, repr=False)
    actuation: Actuation | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True)
class Rules:
    """How all episodes are played."""

    seed: int
    greedy: bool
    max_steps: int
    records: bool = False
    """Whether the first episode keeps its trajectory."""


def laid_out(trained: EnvironmentConfig, episodes: int, simulators: int | None = None) -> EnvironmentConfig:
    """The simulators and workers of a rank. By default no process holds more simulators than in training."""
    count = min(simulators or trained.simulators, episodes, BLOCK_SIZE)
    processes = min(trained.workers * trained.simulator_groups, trained.simulators)
    workers = max(processes, math.ceil(count * processes / trained.simulators))
    return replace(trained, simulators=count, simulator_groups=1, workers=min(workers, count))


def longest_episode(config: EnvironmentConfig, simulators: Simulators) -> int:
    """The default of `Rules.max_steps`: it cuts no episode short of a limit of the run or of its environment."""
    return max(LONGEST_EPISODE, kind_of(config).longest_episode(), int(simulators.chain.step_limit))


def shortfalls(episodes: Sequence[PlayedEpisode]) -> Iterator[tuple[str, str]]:
    """Subject and text of a warning on episodes that were cut, and on each info key that only some gave."""
    if cut := [episode.length for episode in episodes if episode.cut]:
        fault = f"{len(cut):,} of {len(episodes):,} episodes were cut after {cut[0]:,} steps"
        yield "--max-episode-steps", f"{fault}, and count with their return so far; raise --max-episode-steps"
    for key, mean in info_means([episode.values for episode in episodes]).items():
        if mean.episodes < len(episodes) and key != SUCCESS:
            covered = f"{mean.episodes:,} of {len(episodes):,} episodes"
            yield key, f"the mean of info[{key!r}] covers the {covered} that gave it"


def blocks(episodes: int) -> list[int]:
    """The number of episodes in each block."""
    return [min(episodes - first, BLOCK_SIZE) for first in range(0, episodes, BLOCK_SIZE)]


def rounds(episodes: int, simulators: int) -> list[tuple[int, range]]:
    """The block of each round that so many simulators need, and the places of its episodes in that block."""
    return [(block, places) for block, size in enumerate(blocks(episodes)) for places in _split(0, size, simulators)]


def _split(start: int, stop: int, simulators: int) -> list[range]:
    """These places of a block, as one range for each round."""
    return [range(first, min(first + simulators, stop)) for first in range(start, stop, simulators)]


def seeds(seed: int, block: int) -> tuple[int, int]:
    """Of a block: for its first simulator, whose successors the others take, and for the policy's noise."""
    simulators, noise = np.random.SeedSequence([seed, block]).generate_state(2)
    # Those of ALE are int32.
    return int(simulators) >> 2, int(noise)


def play(
    policy: Policy | Baseline,
    simulators: Simulators,
    rules: Rules,
    block: int,
    episodes: int,
    around_step: AroundStep = nullcontext,
    show: Show | None = None,
    start: int = 0,
    on_step: Callable[[Step], None] | None = None,
) -> list[PlayedEpisode]:
    """So many of the first `episodes` of a block, without those before place `start`.

    Each reset and step is taken within `around_step(steps until then)`. `show` is called before each step of the
    block's first episode. `on_step` gets every step. Raises ConfigError if a baseline's controller fails.
    """
    found: list[PlayedEpisode] = []
    for places in _split(start, episodes, simulators.count // simulators.agents):
        shown = None if places.start else show
        found += _Round(policy, simulators, rules, block, places).play(around_step, shown, on_step)
    return found


class _Round:
    """The episodes at some places of a block, side by side. A simulator rests unless it is playing one of them."""

    def __init__(
        self, policy: Policy | Baseline, simulators: Simulators, rules: Rules, block: int, places: range
    ) -> None:
        self._simulators, self._rules, self._agents = simulators, rules, simulators.agents
        self._numbers = [block * BLOCK_SIZE + place for place in places]
        simulator_seed, noise_seed = seeds(rules.seed, block)
        self._seed, count = simulator_seed + places.start, simulators.count // self._agents
        self._player: Player | Baseline
        if isinstance(policy, Baseline):
            self._player, first = policy, places.start * self._agents
            policy.begin(noise_seed, range(first, first + simulators.count))
        else:
            self._player = Player(
                policy, count, noise_seed, greedy=rules.greedy, first=places.start, agents=self._agents
            )
        self._traces = [hashlib.blake2b(digest_size=8) for _ in places]
        self._courses = [hashlib.blake2b(digest_size=8) for _ in places]
        self._trajectory = Trajectory.of(simulators) if rules.records and self._numbers[0] == 0 else None
        actions = simulators.actions
        self._odometer = None if actions.choices else Odometer(actions, simulators.count, self._agents)
        self._starts: list[bytes] = []
        self._found: dict[int, PlayedEpisode] = {}
        self._resting = np.arange(count) >= len(places)

    def play(
        self, around_step: AroundStep, show: Show | None, on_step: Callable[[Step], None] | None
    ) -> list[PlayedEpisode]:
        simulators, longest = self._simulators, self._rules.max_steps
        self._simulators.rest(self._resting)
        with around_step(0):
            observations, steps = simulators.reset(self._seed), 0
        each = np.split(observations, len(self._resting))
        self._starts = [hashlib.blake2b(rows.tobytes(), digest_size=8).digest() for rows in each]
        while not self._resting.all():
            if show is not None and not self._resting[0]:
                show()
            with around_step(steps):
                step = self._step(observations)
            observations, steps = step.observations, steps + 1
            if on_step is not None:
                on_step(step)
            # An episode that a failure broke off has no return: the rebuilt simulator plays another in its place.
            for episode in step.episodes:
                if not episode.broken:
                    self._note(episode, cut=False)
                elif self._odometer:
                    self._odometer.finish(episode.env_index)
            for episode in simulators.under_way if steps >= longest else ():
                if episode.length >= longest:
                    self._note(episode, cut=True)
            if step.episodes or steps >= longest:
                self._simulators.rest(self._resting)
        return [self._found[index] for index in range(len(self._numbers))]

    def _step(self, observations: Array) -> Step:
        simulators, player = self._simulators, self._player
        acting = ~self._resting.repeat(self._agents)
        if (present := simulators.present) is not None:
            acting &= present
        self._note_course(observations)
        if isinstance(player, Baseline):
            step = simulators.take(actions := player.act(observations, acting))
        else:
            step = simulators.step(actions := player.act(observations))
        for index, trace in enumerate(self._traces if self._rules.greedy else ()):
            rows = slice(index * self._agents, (index + 1) * self._agents)
            trace.update(actions[rows].tobytes() + step.rewards[rows].tobytes())
        self._note_course(actions)
        self._note_course(step.rewards)
        player.forget(step.over)
        if self._odometer and step.taken is not None:
            self._odometer.note(step.taken, step.valid, step.over)
        if self._trajectory and not self._resting[0]:
            self._trajectory.note(observations, acting, step)
        return step

    def _note_course(self, values: Array) -> None:
        for index, course in enumerate(self._courses):
            if not self._resting[index]:
                course.update(values[index * self._agents : (index + 1) * self._agents].tobytes())

    def _note(self, episode: Episode, *, cut: bool) -> None:
        # A vector that cannot rest plays on, and nobody looks.
        if not self._resting[index := episode.env_index]:
            self._resting[index], trajectory = True, None if index else self._trajectory
            if trajectory:
                # Earlier steps are those of episodes that a failure broke off.
                del trajectory.steps[: -episode.length]
            totals = episode.episode_return, episode.length, cut
            trace, start = self._traces[index].digest(), self._starts[index]
            course = self._courses[index].digest()
            actuation = self._odometer.finish(index) if self._odometer else None
            self._found[index] = PlayedEpisode(
                self._numbers[index], *totals, trace, dict(episode.values), trajectory, start, course, actuation
            )
