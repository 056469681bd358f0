"""Whole games of a policy, so that the result depends neither on how long they take nor on who plays them. Local.

Games come in blocks of GAMES. A block has a seed, from which each of its games has its own. They are played side by
side, in several rounds if there are fewer simulators. A round ends with its last game: short games count no more than
long ones. Ranks share blocks, so any number of ranks and simulators plays the same games.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.environments import Episode, Simulators
from gala_mpi.envs.tasks import rules_of
from gala_mpi.episode_means import SUCCESS, info_means
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import GAMES, Player

# Agent steps of an episode without a known limit: half an hour of an Atari game.
LONGEST_EPISODE = 27_000


@dataclass(frozen=True)
class Game:
    """A game: its number among those of a policy, the sum of its unclipped rewards, and its length in agent steps.

    `cut`: it was ended after the most steps that were allowed, and counts as it stood. `trace` is a digest of
    its actions and rewards under --greedy: games that repeat each other have the same. `values` are those of the
    logged info keys.
    """

    number: int
    episode_return: float
    length: int
    cut: bool
    trace: bytes = field(default=b"", compare=False, repr=False)
    values: Mapping[str, float] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Rules:
    """How all games are played."""

    seed: int
    greedy: bool
    max_steps: int


def laid_out(trained: EnvironmentConfig, episodes: int, simulators: int | None = None) -> EnvironmentConfig:
    """The simulators and workers of a rank. By default no process holds more simulators than in training."""
    count = min(simulators or trained.simulators, episodes, GAMES)
    processes = min(trained.workers * trained.simulator_groups, trained.simulators)
    workers = max(processes, math.ceil(count * processes / trained.simulators))
    return replace(trained, simulators=count, simulator_groups=1, workers=min(workers, count))


def longest_episode(config: EnvironmentConfig, simulators: Simulators) -> int:
    """The default of `Rules.max_steps`: it cuts no episode short of a limit of the run or of its environment."""
    rules = rules_of(config)
    of_atari = math.ceil(rules.get("max_frames", 0) / config.frame_skip)
    return int(max(LONGEST_EPISODE, of_atari, rules.get("truncated_after", 0), simulators.chain.step_limit))


def shortfalls(games: Sequence[Game]) -> Iterator[tuple[str, str]]:
    """Subject and text of a warning on episodes that were cut, and on each info key that only some gave."""
    if cut := [game.length for game in games if game.cut]:
        fault = f"{len(cut):,} of {len(games):,} episodes were cut after {cut[0]:,} steps"
        yield "--max-episode-steps", f"{fault}, and count with their return so far; raise --max-episode-steps"
    for key, mean in info_means([game.values for game in games]).items():
        if mean.episodes < len(games) and key != SUCCESS:
            yield key, f"the mean of info[{key!r}] covers the {mean.episodes:,} of {len(games):,} episodes that gave it"


def blocks(episodes: int) -> list[int]:
    """The number of episodes in each block."""
    return [min(episodes - first, GAMES) for first in range(0, episodes, GAMES)]


def seeds(seed: int, block: int) -> tuple[int, int]:
    """Of a block: for its first simulator, whose successors the others take, and for the policy's noise."""
    simulators, noise = np.random.SeedSequence([seed, block]).generate_state(2)
    # Those of ALE are int32.
    return int(simulators) >> 2, int(noise)


def play(
    policy: Policy,
    simulators: Simulators,
    rules: Rules,
    block: int,
    games: int,
    around_step: Callable[[int], AbstractContextManager[object]] = nullcontext,
    show: Callable[[], None] | None = None,
) -> list[Game]:
    """The first `games` games of a block.

    Each step is taken within `around_step(steps until then)`. `show` is called before each step of the first game.
    """
    found: list[Game] = []
    count = simulators.count // simulators.agents
    for first in range(0, games, count):
        places = range(first, min(first + count, games))
        found += _round(policy, simulators, rules, block, places, around_step, None if first else show)
    return found


def _round(
    policy: Policy,
    simulators: Simulators,
    rules: Rules,
    block: int,
    places: range,
    around_step: Callable[[int], AbstractContextManager[object]],
    show: Callable[[], None] | None,
) -> list[Game]:
    """The games at these places of a block, side by side."""
    simulator_seed, noise_seed = seeds(rules.seed, block)
    agents = simulators.agents
    player = Player(
        policy, simulators.count // agents, noise_seed, greedy=rules.greedy, first=places.start, agents=agents
    )
    with around_step(0):
        observations, steps = simulators.reset(simulator_seed + places.start), 0
    traces = [hashlib.blake2b(digest_size=8) for _ in places]
    found: dict[int, Game] = {}

    def note(episode: Episode, *, cut: bool) -> None:
        # Simulators whose game is over play on, and nobody looks.
        if (index := episode.env_index) < len(places) and index not in found:
            number, trace = block * GAMES + places[index], traces[index].digest()
            found[index] = Game(number, episode.episode_return, episode.length, cut, trace, dict(episode.values))

    while len(found) < len(places):
        if show is not None and 0 not in found:
            show()
        with around_step(steps):
            step = simulators.step(actions := player.act(observations))
        for index, trace in enumerate(traces if rules.greedy else ()):
            rows = slice(index * agents, (index + 1) * agents)
            trace.update(actions[rows].tobytes() + step.rewards[rows].tobytes())
        observations, steps = step.observations, steps + 1
        player.forget(step.over)
        # An episode that a failure broke off has no return: the rebuilt simulator plays another in its place.
        for episode in step.episodes:
            if not episode.broken:
                note(episode, cut=False)
        for episode in simulators.under_way if steps >= rules.max_steps else ():
            if episode.length >= rules.max_steps:
                note(episode, cut=True)
    return [found[index] for index in range(len(places))]
