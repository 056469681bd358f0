"""New simulators for each policy or baseline that is compared, so that none inherits what another has left.

A `reset` often restores less than the whole state: a solver's time runs on, or a generator with a seed of its own.
So each controller gets new instances with the same indices and seeds, and runs the same rounds on them in order.
The old ones close first: a process never holds more instances than it was told to.
"""

from __future__ import annotations

import gc
from dataclasses import replace

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.layout import adopt, check_same_spaces, layout_of, spaces_of
from gala_mpi.envs.making import MakeEnv, check_environment, make_one, make_simulators
from gala_mpi.envs.seeding import save_globals, seed_at_start
from gala_mpi.errors import UsageError
from gala_mpi.settings import EnvironmentConfig


class FreshSimulators:
    """The simulators of an evaluation. The arguments are those of `make_simulators`, which raises ConfigError.

    Args:
        kept: The instances cannot be made again, as the caller's own environment cannot.
        own_process: The model may allow only one instance in a process, so each gets a worker if that can be.

    Attributes:
        current: The simulators in use now.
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
        find_masks: bool = False,
        isolated: bool | None = None,
    ) -> None:
        self._config = config
        self._threads = threads
        self._make_one = make
        self._stream = stream
        self._site = site
        self._rendered = rendered
        self._find_masks = find_masks
        self._isolated = isolated
        self._kind = kind_of(config)
        self.kept = kept or self._kind.traits.resets_exactly or not self._kind.traits.can_be_remade
        self._used = False
        self.has_failed = False
        seed_at_start(*stream)
        check_environment(config)
        # A module that seeds or draws does so only at its first import.
        self._restore_generators = save_globals()
        self.no_worker = ""
        needs_worker = own_process and not config.workers and self._kind.describe().may_share_state
        self.current = self._make_in_worker() if needs_worker else self._make()
        shares_workers = 0 < config.workers < config.simulators and not self._isolated
        if isolated is None and shares_workers and self._kind.describe().may_share_state and not self.kept:
            # The trial for shared state has stepped in these workers, which later controllers will not find.
            self._remake(config)

    def _make(self) -> Simulators:
        seed_at_start(*self._stream)
        self._restore_generators()
        simulators = make_simulators(
            self._config,
            self._threads,
            self._make_one,
            stream=self._stream,
            rendered=self._rendered,
            site=self._site,
            isolated=self._isolated,
            find_masks=self._find_masks,
        )
        self._isolated = simulators.isolated
        return simulators

    def _make_in_worker(self) -> Simulators:
        config = self._config
        if self.kept:
            self.no_worker = "it cannot leave the process"
        elif self._kind.describe().obstacle_to_workers:
            self.no_worker = self._kind.describe().obstacle_to_workers
        else:
            self._config = replace(config, workers=1)
            try:
                return self._make()
            except UsageError:
                # A factory that cannot be pickled, or an id that a script has registered.
                self.no_worker = "a new process cannot make it"
                self._config = config
        return self._make()

    def renew(self, config: EnvironmentConfig) -> Simulators:
        """Return simulators that no controller has used, unless they are `kept`. Raises ConfigError.

        For a `config` of other settings they are replaced in any case. It must give the same spaces.
        """
        wanted = replace(config, workers=self._config.workers)
        if self.has_failed or (self._used and not self.kept) or wanted != self._config:
            self._remake(wanted)
        self._used = True
        return self.current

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
        own_restarts = self.current.restarts
        self.current.succeed(old)
        if config.max_env_restarts is None:
            # One controller's crashes must neither use up the next one's restarts, nor change their seeds.
            self.current.supervisor.restarts = own_restarts
        adopt(self.current, self._config, layout, "its first instance")
        if has_other_settings:
            check_same_spaces(self.current, spaces_of(old), "the first condition")
        self.has_failed = False

    def close(self) -> None:
        """Free the simulators, unless that is done."""
        if self.current.groups:
            self.current.close()
