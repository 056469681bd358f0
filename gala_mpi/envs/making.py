"""Making the simulators of a rank, of whatever kind: in groups, in worker processes if there are to be any. Local."""

from __future__ import annotations

import contextlib
import logging
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.background import Background
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.instance import Site
from gala_mpi.envs.kinds.kind import Env, Group, Kind, Vector
from gala_mpi.envs.kinds.kind import MakeEnv as MakeEnv
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.kinds.wrapping import find_wrapper
from gala_mpi.envs.restarts import Restarts
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.envs.spaces import SpaceError
from gala_mpi.envs.supervisor import Supervisor
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.envs.workers.reaper import own_reaper, private_folder
from gala_mpi.envs.workers.vector import WorkerVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.user_code import EndedProgramError, SimulatorError, import_named, pack_provided, unpack_provided

RESTART_ADVICE = "to rebuild simulators that fail now and then, pass --max-env-restarts N"
log = logging.getLogger(__name__)


def check_environment(config: EnvironmentConfig, *, dry: bool = False) -> None:
    """Import what the settings name. Raises ConfigError if that, or the environment, is not known."""
    _import_code(config)
    kind_of(config).check(dry=dry)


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
    """One simulator with its wrappers, after `check_environment`. It is `given` these options beside --env-kwargs."""
    return kind_of(config).make_one(**given)


def make_simulators(
    config: EnvironmentConfig,
    threads: int,
    make: MakeEnv = make_one,
    *,
    stream: tuple[int, ...] = (),
    rendered: bool = False,
    site: Site | None = None,
    apart: bool = False,
) -> Simulators:
    """The simulators of one rank; by `make`, if several ranks share each.

    `stream` seeds the global generators for imports and constructors. If `rendered`, the first simulator can render.
    `site` says which instances of the job they are. With `apart`, those that compute in other processes get a
    `background`. Raises ConfigError if the name is not known, if they cannot be made, or have spaces that cannot be
    served.
    """
    seed_at_start(*stream)
    check_environment(config)
    if config.workers > threads:
        log.warning(
            "--workers %d, but this rank has %d of its node's cores: give each rank more", config.workers, threads
        )
    config = _with_enough_workers(config)
    background: Background[Step] | None = None
    if apart and (config.workers or kind_of(config).computes_elsewhere):
        config = _split(config)
        background = Background(config.simulator_groups)
    kind = kind_of(config)
    temporary = contextlib.ExitStack()
    site = site or Site()
    site = replace(site, root=(site.root or temporary.enter_context(private_folder())).absolute())
    cleanup = contextlib.ExitStack()
    cleanup.callback(kind.after_close, temporary.close)
    marking = _reaped(kind, cleanup)
    groups = [Group(numbers, site, threads, rendered, make_on_all_ranks=make) for numbers in config.groups]
    makers = [partial(_vector, kind, group, stream) for group in groups]
    in_this_process = range(0 if config.workers else config.simulators)
    vectors: list[Vector] = []
    with refused(config.env):
        try:
            with marking, kind.starting(map(site.instance, in_this_process)):
                _make_all(vectors, makers, None if kind.calls_mpi else background)
            can_rebuild = isinstance(vectors[0], SerialVectorEnv | WorkerVectorEnv)
            restarts = Restarts(config.max_env_restarts if can_rebuild else 0, site, config.simulators)
            supervisor = Supervisor(restarts, _advice(kind, restarts, site), marking, background)
            rules = kind.learning_rules(vectors[0])
            simulators = Simulators(*vectors, scale_actions=config.scale_actions, supervisor=supervisor, **rules)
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


def _with_enough_workers(config: EnvironmentConfig) -> EnvironmentConfig:
    """The settings with so many workers that no process holds more simulators than their kind allows."""
    most = kind_of(config).most_per_process
    if most is None or config.simulators <= most:
        return config
    return replace(config, workers=max(config.workers, math.ceil(len(config.groups[0]) / most)))


def _split(config: EnvironmentConfig) -> EnvironmentConfig:
    """The settings with a group for each worker or outside program, as far as groups of equal size allow."""
    size = config.simulators // config.simulator_groups
    workers = min(config.workers, size)
    parts = math.gcd(size, workers)
    return replace(config, simulator_groups=config.simulator_groups * parts, workers=workers // parts)


def _reaped(kind: Kind, cleanup: contextlib.ExitStack) -> contextlib.AbstractContextManager[None]:
    """Have the programs that these simulators start end with this process; returns the block to call them in."""
    if not (kind.config.workers or kind.config.wrapper or kind.starts_programs):
        return contextlib.nullcontext()
    reaper = own_reaper()
    reaper.open()
    cleanup.callback(reaper.close)
    # Workers and outside programs have the mark from their start.
    return contextlib.nullcontext() if kind.config.workers or kind.computes_elsewhere else reaper


def _make_all(
    vectors: list[Vector], makers: Sequence[Callable[[], Vector]], background: Background[Step] | None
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
    """What the error of a step says about restarts."""
    if kind.restart_advice is not None:
        return kind.restart_advice
    return "" if restarts.limit or site.evaluation else RESTART_ADVICE


def _vector(kind: Kind, group: Group, stream: tuple[int, ...]) -> Vector:
    config = kind.config
    if not config.workers:
        # MPI forbids forking after its start, and processes for light environments cost more than they give.
        return kind.vector(group)
    callables = pack_provided([config.env, *config.wrapper])
    make = partial(_in_worker, kind, callables, stream, group.rendered, group.site)
    tolerant = config.max_env_restarts != 0
    return WorkerVectorEnv(
        group.numbers,
        config.workers,
        make,
        config.simulator_timeout_s,
        tolerant=tolerant,
        replaces_grown=tolerant and kind.forgets_episodes,
    )


def _in_worker(
    kind: Kind,
    callables: bytes,
    stream: tuple[int, ...],
    rendered: bool,
    site: Site,
    numbers: range,
    restarts: Sequence[int],
) -> SerialVectorEnv:
    """The simulators of a rank that one of its workers steps, in the worker's process."""
    own_stream = (*stream, numbers.start, *restarts[:1]) if stream else ()
    seed_at_start(*own_stream)
    unpack_provided(callables)
    _import_code(kind.config)
    kind.check()
    # The user's modules may have loaded torch.
    seed_at_start(*own_stream)
    with kind.starting(map(site.instance, numbers, restarts or [0] * len(numbers))):
        return kind.serial_vector(Group(numbers, site, rendered=rendered, restarts=restarts))
