"""Making the simulators of a rank, of whatever kind: in groups, in worker processes if there are to be any."""

from __future__ import annotations

import contextlib
import gc
import logging
import math
import shutil
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from gala_mpi.envs.background import Background
from gala_mpi.envs.environments import RankSimulators, Step
from gala_mpi.envs.instance import Site, folder_path
from gala_mpi.envs.kinds.kind import Env, Group, Kind, make_wrapped
from gala_mpi.envs.kinds.kind import MakeEnv as MakeEnv
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.kinds.wrapping import find_wrapper
from gala_mpi.envs.restarts import Restarts
from gala_mpi.envs.rows import RowVectorEnv, SharedStateError
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.envs.shared_state import disturb_each_other
from gala_mpi.envs.spaces import SpaceError
from gala_mpi.envs.supervisor import Supervisor
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.envs.workers.reaper import own_reaper, private_folder
from gala_mpi.envs.workers.vector import WorkerVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import EndedProgramError, SimulatorError, import_named, one_line, pack_provided, unpack_provided

RESTART_ADVICE = "to rebuild simulators that fail now and then, pass --max-env-restarts N"
log = logging.getLogger(__name__)


def check_environment(config: EnvironmentConfig, *, dry: bool = False) -> None:
    """Import what the settings name. Raises ConfigError if that, or the environment, is not known."""
    _import_code(config)
    kind = kind_of(config)
    kind.check(dry=dry)
    if (ranks := config.ranks_per_simulator) > 1 and not kind.traits.calls_mpi:
        raise ConfigError("ranks_per_simulator", ranks, f"1 for {config.env}: it takes no MPI communicator")


def _import_code(config: EnvironmentConfig) -> None:
    for module in config.import_:
        import_named("import", module, module)
    for wrapper in config.wrapper:
        find_wrapper(wrapper)


@contextlib.contextmanager
def refused(env: str) -> Iterator[None]:
    """Turn what is wrong with an environment before its first step into a ConfigError of one line.

    The end of a program (EndedProgramError) passes as it is.
    """
    try:
        yield
    except EndedProgramError:
        raise
    except (SimulatorError, SpaceError) as error:
        # A kind's own ConfigError has named the option already.
        reason = str(error).removeprefix("--env: ").removeprefix(f"{Path(env)}: ")
        raise ConfigError.because("env", f"{env}: {reason}") from error


def make_one(config: EnvironmentConfig, **given: Any) -> Env:
    """Make one simulator with its wrappers, after `check_environment`. It is `given` these options beside
    --env-kwargs.
    """
    return make_wrapped(kind_of(config), **given)


def make_simulators(
    config: EnvironmentConfig,
    threads: int,
    make: MakeEnv = make_one,
    *,
    stream: tuple[int, ...] = (),
    rendered: bool = False,
    site: Site | None = None,
    apart: bool = False,
    isolated: bool | None = None,
    find_masks: bool = False,
) -> RankSimulators:
    """Make the simulators of one rank. If they disturb each other within a process, each gets a worker.

    Args:
        config: The environment, and the numbers of simulators and workers.
        threads: The cores that the rank may use.
        make: Makes a simulator that several ranks share.
        stream: Seeds the global generators for imports and constructors.
        rendered: Whether the first simulator must be able to render.
        site: Which instances of the job they are. Without a root, their folders are temporary.
        apart: Whether those that compute in other processes get a `background`.
        isolated: `Simulators.isolated` of earlier ones of this environment, which spares the trial for shared state.
        find_masks: If `config` leaves action masks open, use them if the first reset offers any.

    Raises:
        ConfigError: The name is not known, they cannot be made or kept apart, or their spaces cannot be served.
    """
    seed_at_start(*stream)
    check_environment(config)
    if config.workers > threads:
        log.warning(
            "--workers %d, but this rank has %d of its node's cores: give each rank more", config.workers, threads
        )
    site = site or Site()
    kind = kind_of(config)
    build = partial(_build, threads=threads, make=make, stream=stream, rendered=rendered, site=site, apart=apart)
    with refused(config.env):
        simulators = _kept_apart(config, build, isolated)
        if find_masks and config.action_masks is None and _offer_masks(kind, simulators, site.seed):
            simulators = _kept_apart(replace(config, action_masks=True), build, simulators.isolated)
    return simulators


def _kept_apart(
    config: EnvironmentConfig, build: Callable[..., RankSimulators], isolated: bool | None
) -> RankSimulators:
    """Build the simulators as the settings say, or each in a worker if they are or must be `isolated`."""
    if not isolated:
        info = kind_of(config).describe()
        # Without workers, such a simulator steps through MPI or in a vector of its own.
        can_try = info.may_share_state and (config.workers > 0 or not info.obstacle_to_workers)
        with contextlib.suppress(SharedStateError):
            return build(_with_enough_workers(config, info.most_per_process), tries=isolated is None and can_try)
    config = replace(config, workers=len(config.groups[0]))
    try:
        simulators = build(config, tries=False, verifies=isolated is None)
    except SharedStateError:
        reason = "its instances disturb each other even in processes of their own, as through a file or a server"
        hint = "give each its own, by {folder} or {index} in --env-kwargs"
        raise ConfigError.because("env", f"{config.env}: {reason}; {hint}") from None
    except (SimulatorError, ConfigError) as error:
        reason = one_line(error) if isinstance(error, SimulatorError) else str(error).removeprefix("--env: ")
        reason = f"its instances share state, such as global variables, but cannot have a process each ({reason})"
        hint = "define it in a module, or give --simulators 1"
        raise ConfigError.because("env", f"{config.env}: {reason}; {hint}") from error
    simulators.isolated = True
    return simulators


def _offer_masks(kind: Kind, simulators: RankSimulators, seed: int) -> bool:
    """Tell whether the simulators offer action masks. If they do, or if their reset raises, they are closed."""
    if not (simulators.actions.choices and kind.traits.can_be_remade and simulators.groups[0].may_offer_masks):
        return False
    with contextlib.ExitStack() as opened:
        opened.callback(simulators.close)
        if simulators.offer_masks(seed):
            return True
        opened.pop_all()
    return False


def _build(
    config: EnvironmentConfig,
    *,
    threads: int,
    make: MakeEnv,
    stream: tuple[int, ...],
    rendered: bool,
    site: Site,
    apart: bool,
    tries: bool,
    verifies: bool = False,
) -> RankSimulators:
    """Make the vectors and what supervises them. Most arguments are those of `make_simulators`.

    If it `tries`, each process that is to hold several simulators first tries whether two disturb each other. If it
    `verifies`, two in workers of their own are tried. Either raises SharedStateError.
    """
    background: Background[Step] | None = None
    if apart and (config.workers or kind_of(config).traits.computes_elsewhere):
        config = _split(config)
        background = Background(config.simulator_groups)
    kind = kind_of(config)
    temporary = contextlib.ExitStack()
    site = replace(site, root=(site.root or temporary.enter_context(private_folder())).absolute())
    cleanup = contextlib.ExitStack()
    if kind.pool:
        # The solver's ranks use their folders until the end of the job.
        cleanup.callback(kind.pool.after_close.append, temporary.close)
    else:
        cleanup.callback(temporary.close)
    marking = _reaped(kind, cleanup)
    groups = [Group(numbers, site, threads, rendered, make_on_all_ranks=make) for numbers in config.groups]
    makers = [partial(_vector, kind, group, stream, tries) for group in groups]
    in_this_process = range(0 if config.workers else config.simulators)
    vectors: list[RowVectorEnv] = []
    try:
        if verifies:
            _try_two(lambda group: _vector(kind, group, stream, False), site, range(config.simulators))
        with marking:
            if tries:
                _try_two(kind.make_vector, site, in_this_process)
            with kind.starting(map(site.instance, in_this_process)):
                _make_all(vectors, makers, None if kind.traits.calls_mpi else background)
        can_rebuild = isinstance(vectors[0], SerialVectorEnv | WorkerVectorEnv)
        restarts = Restarts(config.max_env_restarts if can_rebuild else 0, site, config.simulators)
        supervisor = Supervisor(restarts, _advice(kind, restarts, site), marking, background)
        simulators = RankSimulators(*vectors, scale_actions=config.scale_actions, supervisor=supervisor)
    except BaseException:
        for vector in vectors:
            with contextlib.suppress(Exception):
                vector.close()
        cleanup.close()
        raise
    # Simulators that nobody closes are cleaned up too.
    supervisor.clean_up = weakref.finalize(simulators, cleanup.close)
    if not site.first:
        simulators.checks.await_keys(config.log_info)
        if not site.evaluation:
            simulators.checks.watch_flags()
    return simulators


def _try_two(make: Callable[[Group], RowVectorEnv], site: Site, numbers: range) -> None:
    """Raise SharedStateError if the first two of these simulators disturb each other. Their new folders are removed."""
    if len(numbers) < 2:
        return
    folders = [folder_path(site.instance(number)) for number in numbers[:2]]
    new_folders = [folder for folder in folders if not folder.exists()]
    is_shared = disturb_each_other(lambda place: make(Group(numbers[place : place + 1], site, one_by_one=True)))
    # A model may free its port or licence only when it is collected.
    gc.collect()
    for folder in new_folders:
        shutil.rmtree(folder, ignore_errors=True)
    if is_shared:
        raise SharedStateError


def _with_enough_workers(config: EnvironmentConfig, most: int | None) -> EnvironmentConfig:
    """Return the settings with enough workers for no process to hold more than `most` simulators."""
    if most is None or config.simulators <= most:
        return config
    return replace(config, workers=max(config.workers, math.ceil(len(config.groups[0]) / most)))


def _split(config: EnvironmentConfig) -> EnvironmentConfig:
    """Return the settings with a group for each worker or outside program, as far as groups of equal size allow."""
    size = config.simulators // config.simulator_groups
    workers = min(config.workers, size)
    parts = math.gcd(size, workers)
    return replace(config, simulator_groups=config.simulator_groups * parts, workers=workers // parts)


def _reaped(kind: Kind, cleanup: contextlib.ExitStack) -> contextlib.AbstractContextManager[None]:
    """Have the programs that these simulators start end with this process; returns the block to call them in."""
    if not (kind.config.workers or kind.config.wrapper or kind.traits.starts_programs):
        return contextlib.nullcontext()
    reaper = own_reaper()
    reaper.open()
    cleanup.callback(reaper.close)
    # Workers and outside programs have the mark from their start.
    return contextlib.nullcontext() if kind.config.workers or kind.traits.computes_elsewhere else reaper


def _make_all(
    vectors: list[RowVectorEnv], makers: Sequence[Callable[[], RowVectorEnv]], background: Background[Step] | None
) -> None:
    """Add what is made to `vectors`, also if some maker raises."""
    if background is None:
        vectors.extend(make() for make in makers)
        return
    futures = [background.pool.submit(make) for make in makers]
    vectors.extend(one.result() for one in futures if one.exception() is None)
    for one in futures:
        one.result()


def _advice(kind: Kind, restarts: Restarts, site: Site) -> str:
    """Return what the error of a step says about restarts."""
    if kind.traits.restart_advice is not None:
        return kind.traits.restart_advice
    return "" if restarts.limit or site.evaluation else RESTART_ADVICE


def _vector(kind: Kind, group: Group, stream: tuple[int, ...], tries: bool) -> RowVectorEnv:
    config = kind.config
    if not config.workers:
        # MPI forbids forking after its start, and processes for light environments cost more than they give.
        return kind.make_vector(group)
    callables = pack_provided([config.env, *config.wrapper])
    make = _WorkerRecipe(kind, replace(group, make_on_all_ranks=None), callables, stream, tries)
    tolerant = config.max_env_restarts != 0
    return WorkerVectorEnv(
        group.numbers,
        config.workers,
        make,
        config.simulator_timeout_s,
        tolerant=tolerant,
        replaces_grown=tolerant and kind.traits.forgets_episodes,
        trial_limit_s=group.site.trial_limit_s,
    )


@dataclass(frozen=True)
class _WorkerRecipe:
    """Makes a part of a rank's `group` in a worker. `callables` are those that the script has provided, packed."""

    kind: Kind
    group: Group
    callables: bytes
    stream: tuple[int, ...]
    tries: bool

    def __call__(self, numbers: range, restarts: Sequence[int]) -> SerialVectorEnv:
        kind = self.kind
        site = self.group.site
        stream = (*self.stream, numbers.start, *restarts[:1]) if self.stream else ()
        seed_at_start(*stream)
        unpack_provided(self.callables)
        _import_code(kind.config)
        kind.check()
        # The user's modules may have loaded torch.
        seed_at_start(*stream)
        if self.tries and not restarts:
            _try_two(kind.make_vector, site, numbers)
        with kind.starting(map(site.instance, numbers, restarts or [0] * len(numbers))):
            vector = kind.make_vector(replace(self.group, numbers=numbers, restarts=restarts, one_by_one=True))
        assert isinstance(vector, SerialVectorEnv)
        return vector
