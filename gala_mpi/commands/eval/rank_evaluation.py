"""The episodes of all policies and baselines: this rank's share of them, and the one that is shown. Local."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from gala_mpi import output
from gala_mpi.commands.eval.options import EvalOptions
from gala_mpi.commands.eval.screens import find_display
from gala_mpi.commands.eval.shares import Series, share_of
from gala_mpi.commands.eval.showing import Showing
from gala_mpi.config.keywords import has_placeholder
from gala_mpi.datasets.recording import record_evaluation
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.spaces import Array
from gala_mpi.inference.baselines import Baseline
from gala_mpi.inference.deployed import in_own_units
from gala_mpi.inference.disturbances import OWN_END, Disturbance, Disturbed, Spread, obstacle
from gala_mpi.inference.episodes import PlayedEpisode, Rules, laid_out, longest_episode, rounds
from gala_mpi.inference.fresh_simulators import FreshSimulators
from gala_mpi.inference.players import make_players, needs_own_process, refusing_first_reset
from gala_mpi.inference.policy import site_of
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation, summarise
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.user_code import one_line

PROGRESS_EVERY_S = 10.0
# The environment's modules may come from a busy network file system.
IMPORTS_WITHIN_S = 600.0
# Episodes, each with the number of its player.
Played = list[tuple[int, PlayedEpisode]]
# By the number of a player: the first error that it has met.
Failures = dict[int, str]
log = logging.getLogger(__name__)


def starting(watchdog: Watchdog, timeout_s: float) -> contextlib.AbstractContextManager[object]:
    """The deadline for making simulators whose calls may take `timeout_s`."""
    limit_s = IMPORTS_WITHIN_S + timeout_s
    complaint = f"a simulator has not started within {limit_s:g} s (the run's --simulator-timeout-s)"
    return watchdog.limit(limit_s, complaint, renewed=True)


def summarised(job: Job, parts: Sequence[Played]) -> list[Evaluation]:
    """The evaluations of the job's players, from what the ranks have played."""
    played = [one for part in parts for one in part]
    return summarise(job, [[episode for own, episode in played if own == number] for number in range(len(job.players))])


class RankEvaluation:
    """What rank `rank` of `size` has to play. Raises UsageError if the environment cannot be played or shown."""

    def __init__(self, options: EvalOptions, job: Job, rank: int, size: int, watchdog: Watchdog) -> None:
        environment = job.config.environment
        self._watchdog, self._timeout_s = watchdog, environment.simulator_timeout_s
        self._speaks, self._next_s = rank == 0, time.monotonic() + PROGRESS_EVERY_S
        self._played = 0
        threads = len(os.sched_getaffinity(0)) if size == 1 else 1
        # Constructors draw what they drew on rank 0 in training, whichever rank plays.
        played, stream = laid_out(environment, options.episodes, options.simulators), (job.config.run.seed, 0)
        shows = self._speaks and bool(options.video or options.watch)
        if shows:
            find_display(needed=options.watch)
        site = site_of(options.run, job.config, options.seed, rank * played.simulators)
        own_process = needs_own_process(job, is_repeated=options.stress)
        self._simulators = FreshSimulators(
            played, threads, stream=stream, site=site, rendered=shows, own_process=own_process
        )
        first = self._simulators.current
        each = rounds(options.episodes, played.simulators)
        knows_instance = first.chain.knows_instance or any(map(has_placeholder, played.env_kwargs))
        self.share_at = partial(share_of, each, len(job.players), same_rank=knows_instance)
        """The series of a rank, given its number and that of all ranks."""
        self._share = self.share_at(rank, size)
        self._environment = played
        self.spread = Spread(first.observations, first.agents)
        """On rank 0 under --stress: that of the first player's first episode."""
        self._is_stressed = options.stress
        self._is_closed = False
        self._notes_spread = options.stress and rank == 0
        self._condition = ""
        longest = options.max_episode_steps or longest_episode(played, first)
        self.rules = Rules(options.seed, options.greedy, longest, records=bool(options.plot or options.trace))
        self.continuous = not first.actions.choices
        self._around_step = refusing_first_reset(environment.env, self._step)
        self.shown: PlayedEpisode | None = None
        """The first episode of the first policy, once it has been shown whole."""
        self.all_stored = True
        try:
            self._players = make_players(job, first, log.warning if self._speaks else log.debug)
            self._showing = Showing(options, environment.env, kind_of(played).view(first)) if shows else None
            folder = options.record_transitions
            self._file = record_evaluation(job.config, first, folder, rank) if folder else None
        except BaseException:
            self._simulators.close()
            raise

    def play(self) -> Played:
        """This rank's episodes, each with the number of its player. Raises UsageError if one cannot play.

        It closes what no stress test needs: other ranks may take hours longer, or end the job.
        """
        found: Played = []
        try:
            for series in self._share:
                self._renew()
                found += self._play_series(self._players[series.player], series)
            is_compared = len(self._players) > 1 or self._is_stressed
            if self._speaks and is_compared and self._simulators.can_replay:
                self._renew()
                self._simulators.check_replay(self._around_step)
            return found
        finally:
            self._close_file()
            if not self._is_stressed:
                self.close()

    def obstacle(self, disturbance: Disturbance, longest: int) -> str:
        """Why a disturbance cannot be played after `play`, whose longest episode had so many steps; else empty."""
        if disturbance.length > 1:
            kind = kind_of(self._environment)
            try:
                kind.with_episodes_of(disturbance.length * longest)
            except ValueError as error:
                return str(error)
            if longest < min(kind.longest_episode() or math.inf, self.rules.max_steps):
                return OWN_END
        first = self._simulators.current
        return obstacle(disturbance, first.observations, first.actions, self.spread.deviations())

    def play_disturbed(
        self, disturbance: Disturbance, share: list[Series], deviations: Array, longest: int
    ) -> tuple[Played, Failures]:
        """As `play`, after it. Nothing is shown or recorded. Longer episodes stay so for all later calls.

        A failure ends only its series, if the simulators can be made again.
        """
        self._share = share
        self._played = 0
        self._condition = f"{disturbance.label}: "
        self.rules = replace(self.rules, records=False)
        if disturbance.length > 1:
            steps = disturbance.length * longest
            self.rules = replace(self.rules, max_steps=steps)
            with starting(self._watchdog, self._timeout_s):
                self._simulators.remake(kind_of(self._environment).with_episodes_of(steps))
        found: Played = []
        failures: Failures = {}
        for series in share:
            current = self._simulators.current
            plain = in_own_units(self._environment, self._players[series.player], current, greedy=self.rules.greedy)
            player = Disturbed(plain, disturbance, current.observations, current.actions, deviations)
            played, failure = self._try_series(player, series)
            found += played
            if failure:
                log.warning("%s%s", self._condition, failure)
                failures.setdefault(series.player, failure)
        return found, failures

    def _try_series(self, player: Baseline, series: Series) -> tuple[Played, str]:
        """Its episodes, and the first failure or else the empty text. A restart is one: it hides an episode."""
        self._renew()
        self._simulators.current.take_restarts()
        try:
            played = self._play_series(player, series)
        except Exception as error:
            if not kind_of(self._environment).can_be_remade:
                output.complain(f"{self._condition}the stress test fails, and the simulator cannot be made again")
                raise
            self._simulators.has_failed = True
            return [], one_line(error)
        restarts = self._simulators.current.take_restarts()
        return played, restarts[0].reason if restarts else ""

    def _play_series(self, player: Policy | Baseline, series: Series) -> Played:
        found: Played = []
        for block, places in series.rounds:
            found += [(series.player, episode) for episode in self._round(player, block, places)]
            self._played += len(places)
        return found

    def _renew(self) -> None:
        with starting(self._watchdog, self._timeout_s):
            self._simulators.renew()

    def _round(self, policy: Policy | Baseline, block: int, places: range) -> list[PlayedEpisode]:
        showing, self._showing = self._showing, None
        on_step = self.spread.note if self._notes_spread else None
        self._notes_spread = False
        play = partial(self._simulators.play, policy, self.rules, block, places, self._around_step, on_step=on_step)
        if showing is None:
            return play()
        played: list[PlayedEpisode] = []
        try:
            played = play(show=showing.show)
        finally:
            showing.close(whole=bool(played))
        self.shown = None if showing.broken else played[0]
        return played

    @contextlib.contextmanager
    def _step(self, steps: int) -> Iterator[None]:
        """Around each step: each simulator's call must end, and now and then there is a word on how far all is."""
        if self._speaks and time.monotonic() > self._next_s:
            self._next_s = time.monotonic() + PROGRESS_EVERY_S
            all_episodes = sum(len(places) for series in self._share for _, places in series.rounds)
            done = f"{self._played:,} of {all_episodes:,} episodes of rank 0"
            output.complain(f"{self._condition}{done}; {steps:,} steps into the next")
        complaint = f"a simulator: no answer within {self._timeout_s:g} s (the run's --simulator-timeout-s)"
        with self._watchdog.limit(self._timeout_s, self._condition + complaint, renewed=True):
            yield

    def close(self) -> None:
        """Close the file of transitions, and free the simulators, unless that is done."""
        if not self._is_closed:
            self._is_closed = True
            self._close_file()
            self._simulators.close()

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            self._simulators.current.transcriber = None
            self.all_stored = file.close()
