"""The games of all policies: this rank's share of them, and the one that is shown. Local."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Iterator
from dataclasses import replace

import torch

from gala_mpi import output
from gala_mpi.commands.eval.options import EvalOptions, Job
from gala_mpi.commands.eval.pictures import shown
from gala_mpi.commands.eval.screens import find_display
from gala_mpi.commands.eval.showing import Showing
from gala_mpi.config import EnvironmentConfig
from gala_mpi.errors import ConfigError
from gala_mpi.inference.games import Game, Rules, play
from gala_mpi.inference.policy import as_trained, make_again
from gala_mpi.learning.envs.tasks import make_simulators, refused
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import GAMES
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.user_code import kind_and_text

PROGRESS_EVERY_S = 10.0
log = logging.getLogger(__name__)


def laid_out(trained: EnvironmentConfig, options: EvalOptions) -> EnvironmentConfig:
    """The simulators and workers of a rank. Unless the options ask for it, no process holds more than in training."""
    count = min(options.simulators or trained.simulators, options.episodes, GAMES)
    processes = min(trained.workers * trained.simulator_groups, trained.simulators)
    workers = max(processes, math.ceil(count * processes / trained.simulators))
    return replace(trained, simulators=count, simulator_groups=1, workers=min(workers, count))


class Contest:
    """What rank `rank` of `size` has to play. Raises UsageError if the task cannot be played, or not be shown."""

    def __init__(self, job: Job, rank: int, size: int, watchdog: Watchdog) -> None:
        options, environment = job.options, job.config.environment
        # Sums in a fixed order: more threads could add otherwise, and a game go another way. Ranks are the threads.
        torch.set_num_threads(1)
        self._rules = Rules(options.seed, options.greedy, options.max_episode_steps)
        self._watchdog, self._timeout_s = watchdog, environment.simulator_timeout_s
        blocks = [min(options.episodes - first, GAMES) for first in range(0, options.episodes, GAMES)]
        work = [(number, block, games) for number in range(len(job.policies)) for block, games in enumerate(blocks)]
        self._work = work[rank::size]
        self._speaks, self._next_s = rank == 0, time.monotonic() + PROGRESS_EVERY_S
        self._played = 0
        threads = len(os.sched_getaffinity(0)) if size == 1 else 1
        # Constructors draw what they drew on rank 0 in training, whichever rank plays.
        played, stream = laid_out(environment, options), (job.config.run.seed, 0)
        seen = None
        if self._speaks and (options.video or options.watch):
            find_display(needed=options.watch)
            seen = shown(played, threads, stream)
        self._simulators = seen.simulators if seen else make_simulators(played, threads, stream=stream)
        self.shown: Game | None = None
        """The first game of the first policy, once it has been shown whole."""
        try:
            self._policies = self._make_policies(job)
            self._showing = Showing(options, environment.env, seen) if seen else None
        except BaseException:
            self._simulators.close()
            raise

    def _make_policies(self, job: Job) -> list[Policy]:
        simulators = self._simulators
        warnings = as_trained(simulators, job.config, job.layout)
        for warning in warnings if self._speaks else ():
            log.warning("%s", warning)
        with refused(job.config.environment.env):
            first = simulators.reset(0)
        policies = [make_again(job.config, simulators.observations, simulators.actions, one) for one in job.policies]
        try:
            policies[0](torch.from_numpy(first))
        except (ValueError, RuntimeError, IndexError) as error:
            reason = f"it fails on a batch of {len(first)} ({kind_and_text(error)}); change --episodes or --simulators"
            raise ConfigError.because("network", reason) from error
        return policies

    def play(self) -> list[tuple[int, Game]]:
        """This rank's games, each with the number of its policy."""
        found = []
        for number, block, games in self._work:
            found += [(number, game) for game in self._block(self._policies[number], block, games)]
            self._played = len(found)
        return found

    def _block(self, policy: Policy, block: int, games: int) -> list[Game]:
        showing, self._showing = self._showing, None
        if showing is None:
            return play(policy, self._simulators, self._rules, block, games, self._step)
        played: list[Game] = []
        try:
            played = play(policy, self._simulators, self._rules, block, games, self._step, showing.show)
        finally:
            showing.close(whole=bool(played))
        self.shown = None if showing.broken else played[0]
        return played

    @contextlib.contextmanager
    def _step(self, steps: int) -> Iterator[None]:
        """Around each step: it must end, and now and then there is a word on how far all is."""
        if self._speaks and time.monotonic() > self._next_s:
            self._next_s = time.monotonic() + PROGRESS_EVERY_S
            all_games = sum(games for _, _, games in self._work)
            output.complain(f"{self._played:,} of {all_games:,} episodes of rank 0; {steps:,} steps into the next")
        complaint = f"a simulator: no answer within {self._timeout_s:g} s (the run's --simulator-timeout-s)"
        with self._watchdog.limit(self._timeout_s, complaint):
            yield

    def close(self) -> None:
        """Free the simulators."""
        self._simulators.close()
