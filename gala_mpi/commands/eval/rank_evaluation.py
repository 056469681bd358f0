"""The episodes of all policies and baselines: this rank's share of them, and the one that is shown. Local."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Sequence
from functools import partial

from gala_mpi.commands.eval.options import EvalOptions
from gala_mpi.commands.eval.progress import Progress
from gala_mpi.commands.eval.screens import find_display
from gala_mpi.commands.eval.shares import Series, share_of
from gala_mpi.commands.eval.showing import Showing
from gala_mpi.config.keywords import has_placeholder
from gala_mpi.datasets.recording import record_evaluation
from gala_mpi.envs.disturbances import Spread
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.steps import Step
from gala_mpi.inference.baselines import Baseline
from gala_mpi.inference.episodes import PlayedEpisode, Rules, laid_out, longest_episode, rounds
from gala_mpi.inference.fresh_simulators import FreshSimulators
from gala_mpi.inference.players import make_players, needs_own_process, refusing_first_reset
from gala_mpi.inference.policy import site_of
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation, summarise
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.player import BLOCK_SIZE
from gala_mpi.mpi.waiting import Watchdog

# Episodes, each with the number of its player.
Played = list[tuple[int, PlayedEpisode]]
log = logging.getLogger(__name__)


def summarised(job: Job, parts: Sequence[Played]) -> list[Evaluation]:
    """The evaluations of the job's players, from what the ranks have played."""
    played = [one for part in parts for one in part]
    return summarise(job, [[episode for own, episode in played if own == number] for number in range(len(job.players))])


class RankEvaluation:
    """What rank `rank` of `size` has to play. Raises UsageError if the environment cannot be played or shown."""

    def __init__(self, options: EvalOptions, job: Job, rank: int, size: int, watchdog: Watchdog) -> None:
        environment = job.config.environment
        self._speaks = rank == 0
        self.progress = Progress(watchdog, environment.simulator_timeout_s, speaks=self._speaks)
        self.has_variants = options.stress or len(job.conditions) > 1
        threads = len(os.sched_getaffinity(0)) if size == 1 else 1
        # Constructors draw what they drew on rank 0 in training, whichever rank plays.
        played, stream = laid_out(environment, options.episodes, options.simulators), (job.config.run.seed, 0)
        shows = self._speaks and bool(options.video or options.watch)
        if shows:
            find_display(needed=options.watch)
        site = site_of(options.run, job.config, options.seed, rank * played.simulators)
        own_process = needs_own_process(job, is_repeated=self.has_variants)
        self.simulators = FreshSimulators(
            played, threads, stream=stream, site=site, rendered=shows, own_process=own_process
        )
        first = self.simulators.current
        each = rounds(options.episodes, played.simulators)
        arguments = (*played.env_kwargs, *(text for one in job.conditions for text in one.changes))
        knows_instance = first.chain.knows_instance or any(map(has_placeholder, arguments))
        self.share_at = partial(share_of, each, len(job.players), same_rank=knows_instance)
        """The series of a rank, given its number and that of all ranks."""
        self._share = self.share_at(rank, size)
        self.environment = played
        self.spreads: dict[int, Spread] = {}
        """Under --stress: those of the first player's episodes on this rank, by their numbers."""
        self.is_stressed = options.stress
        self._is_closed = False
        longest = options.max_episode_steps or longest_episode(played, first)
        self.rules = Rules(options.seed, options.greedy, longest, records=bool(options.plot or options.trace))
        self.continuous = not first.actions.choices
        self._around_step = refusing_first_reset(environment.env, self.progress.step)
        self.shown: PlayedEpisode | None = None
        """The first episode of the first policy, once it has been shown whole."""
        self.all_stored = True
        try:
            self.players = make_players(job, first, log.warning if self._speaks else log.debug)
            self._showing = Showing(options, environment.env, kind_of(played).view(first)) if shows else None
            folder = options.record_transitions
            self._file = record_evaluation(job.config, first, folder, rank) if folder else None
        except BaseException:
            self.simulators.close()
            raise

    def play(self) -> Played:
        """This rank's episodes, each with the number of its player. Raises UsageError if one cannot play.

        It closes what no variant needs: other ranks may take hours longer, or end the job.
        """
        found: Played = []
        self.progress.begin(self._share)
        try:
            for series in self._share:
                self._renew()
                found += self._play_series(series)
            is_compared = len(self.players) > 1 or self.has_variants
            if self._speaks and is_compared and self.simulators.can_replay:
                self._renew()
                self.simulators.check_replay(self._around_step)
            return found
        finally:
            self._close_file()
            if not self.has_variants:
                self.close()

    def _play_series(self, series: Series) -> Played:
        found: Played = []
        for block, places in series.rounds:
            notes_spread = self.is_stressed and series.player == 0
            on_step = self._spread_observer(block, places) if notes_spread else None
            episodes = self._round(self.players[series.player], block, places, on_step)
            found += [(series.player, episode) for episode in episodes]
            self.progress.played += len(places)
        return found

    def _spread_observer(self, block: int, places: range) -> Callable[[Step], None]:
        """What adds the steps of a round to the `spreads` of its episodes."""
        agents = self.simulators.current.agents
        size = math.prod(self.simulators.current.observations.shape)
        spreads = {block * BLOCK_SIZE + place: Spread(size) for place in places}
        self.spreads |= spreads

        def note(step: Step) -> None:
            playing = step.valid & ~step.over
            for simulator, spread in enumerate(spreads.values()):
                rows = slice(simulator * agents, (simulator + 1) * agents)
                spread.note(step.observations[rows][playing[rows]])

        return note

    def _renew(self) -> None:
        with self.progress.starting():
            self.simulators.renew()

    def _round(
        self, policy: Policy | Baseline, block: int, places: range, on_step: Callable[[Step], None] | None
    ) -> list[PlayedEpisode]:
        showing, self._showing = self._showing, None
        play = partial(self.simulators.play, policy, self.rules, block, places, self._around_step, on_step=on_step)
        if showing is None:
            return play()
        played: list[PlayedEpisode] = []
        try:
            played = play(show=showing.show)
        finally:
            showing.close(whole=bool(played))
        self.shown = None if showing.broken else played[0]
        return played

    def close(self) -> None:
        """Close the file of transitions, and free the simulators, unless that is done."""
        if not self._is_closed:
            self._is_closed = True
            self._close_file()
            self.simulators.close()

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            self.simulators.current.transcriber = None
            self.all_stored = file.close()
