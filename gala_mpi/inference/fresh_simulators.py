"""New simulators for each policy or baseline that is compared, so that none inherits what another has left. Local.

A `reset` often restores less than the whole state: a solver's time runs on, or a generator with a seed of its own.
So each player gets new instances with the same indices and seeds, and plays the same rounds on them in the same order.
The old ones close first: a process never holds more instances than it was told to.
"""

from __future__ import annotations

import gc
import logging
import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import adopt, check_same_spaces, layout_of, spaces_of
from gala_mpi.envs.making import MakeEnv, check_environment, make_one, make_simulators
from gala_mpi.envs.seeding import save_globals, seed_at_start
from gala_mpi.envs.spaces import Array
from gala_mpi.errors import UsageError
from gala_mpi.inference.baselines import Baseline, Bools
from gala_mpi.inference.episodes import AroundStep, PlayedEpisode, Rules, Show, play
from gala_mpi.learning.policies.networks import Policy

OPENING_STEPS = 3
# Sums in another order, as of a parallel solver, do not make another episode.
RELATIVE_TOLERANCE = 1e-6
ABSOLUTE_TOLERANCE = 1e-9
log = logging.getLogger(__name__)


class FreshSimulators:
    """The simulators of an evaluation. The arguments are those of `make_simulators`, which raises ConfigError.

    Args:
        kept: The instances cannot be made again, as the caller's own environment cannot.
        own_process: The model may allow only one instance in a process, so each gets a worker if that can be.

    Attributes:
        current: The simulators that play now.
        has_failed: Set it after an error: `renew` then replaces even those that are `kept`.
        no_worker: Why a model that was to have its own process is in this one; empty otherwise.
    """

    def __init__(
        self,
        config: EnvironmentConfig,
        threads: int,
        make: MakeEnv = make_one,
        *,
        stream: tuple[int, ...],
        site: Site,
        rendered: bool = False,
        kept: bool = False,
        own_process: bool = False,
    ) -> None:
        self._config = config
        self._threads = threads
        self._make_one = make
        self._stream = stream
        self._site = site
        self._rendered = rendered
        self._kind = kind_of(config)
        self.kept = kept or self._kind.resets_exactly or not self._kind.can_be_remade
        self._used = False
        self.has_failed = False
        self._opening = _Recording(math.inf if self.kept else OPENING_STEPS)
        self._first_round: tuple[Rules, int, range] | None = None
        seed_at_start(*stream)
        check_environment(config)
        # A module that seeds or draws does so only at its first import.
        self._restore_generators = save_globals()
        self.no_worker = ""
        needs_worker = own_process and not config.workers and self._kind.may_share_state
        self.current = self._make_in_worker() if needs_worker else self._make()

    def _make(self) -> Simulators:
        seed_at_start(*self._stream)
        self._restore_generators()
        return make_simulators(
            self._config, self._threads, self._make_one, stream=self._stream, rendered=self._rendered, site=self._site
        )

    def _make_in_worker(self) -> Simulators:
        config = self._config
        if self.kept:
            self.no_worker = "it cannot leave the process"
        elif self._kind.obstacle_to_workers:
            self.no_worker = self._kind.obstacle_to_workers
        else:
            self._config = replace(config, workers=1)
            try:
                return self._make()
            except UsageError:
                # A factory that cannot be pickled, or an id that a script has registered.
                self.no_worker = "a new process cannot make it"
                self._config = config
        return self._make()

    def renew(self, config: EnvironmentConfig | None = None) -> None:
        """Replace simulators that have played by new ones, unless they are `kept`. Raises ConfigError.

        With a `config` of other settings they are replaced in any case. It must give the same spaces.
        """
        wanted = replace(config or self._config, workers=self._config.workers)
        if self.has_failed or (self._used and not self.kept) or wanted != self._config:
            self._remake(wanted)

    def _remake(self, config: EnvironmentConfig) -> None:
        has_other_settings = config != self._config
        self._config = config
        old = self.current
        layout = layout_of(old, self._config)
        old.close()
        # A model may free its port or licence only when it is collected.
        gc.collect()
        # The first ones have given the warnings on cores and spaces.
        self._threads = max(self._threads, self._config.workers)
        self.current = self._make()
        self.current.succeed(old)
        adopt(self.current, self._config, layout, "its first instance")
        if has_other_settings:
            check_same_spaces(self.current, spaces_of(old), "the first condition")
        self._used = False
        self.has_failed = False

    def play(
        self,
        player: Policy | Baseline,
        rules: Rules,
        block: int,
        places: range,
        around_step: AroundStep = nullcontext,
        show: Show | None = None,
        on_step: Callable[[Step], None] | None = None,
    ) -> list[PlayedEpisode]:
        """The episodes of one of `episodes.rounds`. The other arguments and the errors are those of `episodes.play`."""
        self._used = True
        observers = [on_step] if on_step else []
        if self._first_round is None and not self._kind.resets_exactly:
            self._first_round = rules, block, places
            observers.append(self._opening.note)

        def observe(step: Step) -> None:
            for observer in observers:
                observer(step)

        return play(player, self.current, rules, block, places.stop, around_step, show, places.start, observe)

    @property
    def can_replay(self) -> bool:
        """Whether `check_replay` would tell something. A restart changes the seeds, and exact resets need no check."""
        return bool(self._opening.actions) and not self.current.restarts.events

    def check_replay(self, around_step: AroundStep = nullcontext) -> None:
        """Take the first steps again, with the same seeds and actions, and warn if they go another way.

        Call it if `can_replay`, after `renew`: the steps then meet what a further player would. Simulators that are
        `kept` repeat their whole first episode, since nothing else guards their players.
        """
        assert self._first_round is not None
        rules, block, places = self._first_round
        rules = replace(rules, max_steps=min(rules.max_steps, len(self._opening.actions)), records=False)
        again = _Recording(rules.max_steps)
        self._used = True
        self.current.transcriber = None
        player = _Replay(self._opening.actions)
        play(player, self.current, rules, block, places.stop, around_step, None, places.start, again.note)
        if self.current.restarts.events or again.is_like(self._opening):
            return
        state = "that its reset does not restore" if self.kept else "outside its instance"
        log.warning(
            "the episodes that are compared were not the same: equal seeds and actions gave other results later on. "
            "The simulator keeps state %s, such as its time, or draws numbers that no seed fixes; "
            "let reset restore all state and use its seed",
            state,
        )

    def close(self) -> None:
        """Free the simulators."""
        self.current.close()


class _Recording:
    """The actions and rewards of up to `most` steps, and the observations of the first few, of the rows that play."""

    def __init__(self, most: float) -> None:
        self._most = most
        self.actions: list[Array] = []
        self.results: list[Array] = []

    def note(self, step: Step) -> None:
        if len(self.actions) >= self._most:
            return
        assert step.taken is not None
        self.actions.append(step.taken.copy())
        self.results.append(step.rewards[step.valid])
        if len(self.actions) <= OPENING_STEPS:
            self.results.append(step.observations[step.valid & ~step.over])

    def is_like(self, other: _Recording) -> bool:
        return len(self.results) == len(other.results) and all(
            own.shape == theirs.shape and np.allclose(own, theirs, RELATIVE_TOLERANCE, ABSOLUTE_TOLERANCE)
            for own, theirs in zip(self.results, other.results, strict=True)
        )


class _Replay(Baseline):
    """Takes the actions of some steps again. It keeps to the last, should a restart prolong the episode."""

    def __init__(self, actions: list[Array]) -> None:
        self._actions = iter(actions)
        self._last = actions[-1]

    def act(self, observations: Array, where: Bools) -> Array:
        return next(self._actions, self._last)
