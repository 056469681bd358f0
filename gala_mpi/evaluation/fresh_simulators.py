"""Gives each controller of an evaluation simulators that no other has used.

A `reset` often restores less than the whole state: a solver's time runs on, or a generator with a seed of its own.
So each controller gets new simulators with the same indices and seeds, and runs the same rounds on them in order.
The old ones close first, so a process never holds more instances than the settings allow. A plant that is made anew for
each episode keeps its simulators instead, if they repeat the first steps after the first controller has used them.
"""

from __future__ import annotations

import gc
from dataclasses import replace
from functools import partial

from gala_mpi.base.errors import UsageError
from gala_mpi.envs.instance import SimulatorPlacement, save_globals, seed_at_start
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.layout import adopt, check_same_spaces, list_spaces, read_layout
from gala_mpi.envs.making import MakeEnv, check_environment, make_one, make_simulators
from gala_mpi.envs.simulators import RankSimulators
from gala_mpi.settings import EnvironmentConfig


class FreshSimulators:
    """The simulators of an evaluation, which are made anew for each controller. Raises ConfigError.

    Args:
        config: Their settings.
        threads: The cores that they may use.
        make: Makes one simulator.
        stream: Seeds the global generators for imports and constructors.
        site: Where they stand in the job.
        rendered: Whether the first must give pictures.
        kept: Whether they cannot be made again, as the caller's own environment cannot.
        own_process: Whether the model may allow only one instance in a process, and so gets a worker if it can.
        find_masks: Whether to use the action masks that the first reset offers.
        isolated: Whether each needs a process of its own. By default a trial decides.

    Attributes:
        current: The simulators in use now.
        has_failed: Set it after an error: `renew` then replaces even those that are `kept`.
        repeats: Set it once used simulators have repeated an episode. `renew` then keeps them until one crashes.
        no_worker: Why a model that was to have its own process is in this one; empty otherwise.
    """

    def __init__(
        self,
        config: EnvironmentConfig,
        threads: int,
        make: MakeEnv = make_one,
        *,
        stream: tuple[int, ...],
        site: SimulatorPlacement,
        rendered: bool = False,
        kept: bool = False,
        own_process: bool = False,
        find_masks: bool = False,
        isolated: bool | None = None,
    ) -> None:
        self._config = config
        self._threads = threads
        self._stream = stream
        self._make_simulators = partial(
            make_simulators, make=make, stream=stream, rendered=rendered, site=site, find_masks=find_masks
        )
        self._isolated = isolated
        self._kind = find_kind(config)
        self.kept = kept or self._kind.traits.resets_exactly or not self._kind.traits.can_be_remade
        self._used = False
        self.has_failed = False
        self.repeats = False
        seed_at_start(*stream)
        check_environment(config)
        # A module that seeds or draws does so only at its first import.
        self._restore_generators = save_globals()
        self.no_worker = ""
        may_share_state = self._kind.describe().may_share_state
        # A plant that is made anew for each episode has already had several instances in one process.
        needs_worker = own_process and not config.workers and may_share_state and not self._kind.traits.forgets_episodes
        self.current = self._make_in_worker() if needs_worker else self._make()
        shares_workers = 0 < config.workers < config.simulators and not self._isolated
        if isolated is None and shares_workers and may_share_state and not self.kept:
            # The trial for shared state has used these workers, so the first controller needs new ones too.
            self._remake(config)

    def _make(self) -> RankSimulators:
        seed_at_start(*self._stream)
        self._restore_generators()
        simulators = self._make_simulators(self._config, self._threads, isolated=self._isolated)
        self._isolated = simulators.isolated
        return simulators

    def _make_in_worker(self) -> RankSimulators:
        config = self._config
        if self.kept:
            self.no_worker = "it cannot leave the process"
        elif reason := self._kind.describe().no_worker_reason:
            self.no_worker = reason
        else:
            self._config = replace(config, workers=1)
            try:
                return self._make()
            except UsageError:
                # A factory that cannot be pickled, or an id that a script has registered.
                self.no_worker = "a new process cannot make it"
                self._config = config
        return self._make()

    def renew(self, config: EnvironmentConfig) -> None:
        """Make sure that no controller has used the `current` simulators, unless they are `kept`.

        For a `config` of other settings they are replaced in any case. It must give the same spaces.
        Raises ConfigError.
        """
        wanted = replace(config, workers=self._config.workers)
        is_as_new = self.kept or (self.repeats and not self.current.supervisor.restarts.events)
        if self.has_failed or (self._used and not is_as_new) or wanted != self._config:
            self._remake(wanted)
        self._used = True

    def _remake(self, config: EnvironmentConfig) -> None:
        has_other_settings = config != self._config
        self._config = config
        old = self.current
        layout = read_layout(old, self._config)
        old.close()
        # A model may free its port or licence only when it is collected.
        gc.collect()
        # The first simulators have already given the warnings on cores and spaces.
        self._threads = max(self._threads, self._config.workers)
        self.current = self._make()
        own_restarts = self.current.supervisor.restarts
        self.current.succeed(old)
        if config.max_env_restarts is None:
            # One controller's crashes must neither use up the next one's restarts, nor change their seeds.
            self.current.supervisor.restarts = own_restarts
        adopt(self.current, self._config, layout, "its first instance")
        if has_other_settings:
            check_same_spaces(self.current, list_spaces(old), "the first condition")
        self.has_failed = False

    def close(self) -> None:
        """Free the simulators, unless that is done."""
        if self.current.groups:
            self.current.close()
