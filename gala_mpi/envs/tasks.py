"""Tasks: what a Gymnasium id, its settings and its wrappers stand for, and the simulators of a rank that play it.

A rank's simulators are vectorised the best way that the environment offers: Atari by ALE's threads; others in worker
processes if there are to be any, else by a vector entry point of their own, else one after the other in the rank. Those
of Gymnasium's classic control always go one after the other: so their state can be saved.
"""

from __future__ import annotations

import contextlib
import logging
import math
import shutil
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
from gymnasium.vector import VectorEnv

from gala_mpi.config import EnvironmentConfig
from gala_mpi.config.keywords import has_placeholder, keyword
from gala_mpi.envs.atari.emulators import check_atari, is_atari, make_atari
from gala_mpi.envs.atari.ids import current_id
from gala_mpi.envs.background import Background
from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.instance import Site, current_instance, making, temporary_root
from gala_mpi.envs.kinds.python_names import check_name, make_named, spec_of
from gala_mpi.envs.masks import WithMasks
from gala_mpi.envs.own_vector import OwnVectorEnv
from gala_mpi.envs.restarts import Restarts
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.envs.signatures import adapt_resets
from gala_mpi.envs.simulator_state import SAVABLE
from gala_mpi.envs.solvers import solver_env
from gala_mpi.envs.solvers.solver_env import SolverEnv, check_solver, make_solver, side_by_side
from gala_mpi.envs.solvers.solver_protocol import SOLVER
from gala_mpi.envs.solvers.solver_team import SolverTeam
from gala_mpi.envs.solvers.solver_vector import SolverVectorEnv
from gala_mpi.envs.spaces import SpaceError, masked_space
from gala_mpi.envs.teams import Team, is_parallel
from gala_mpi.envs.vector_env import SerialVectorEnv
from gala_mpi.envs.workers.reaper import own_reaper
from gala_mpi.envs.workers.vector import WorkerVectorEnv
from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.user_code import EndedProgramError, SimulatorError, import_named, pack_provided, provided, unpack_provided

Env = gymnasium.Env[Any, Any]
Vector = VectorEnv[Any, Any, Any]
MakeEnv = Callable[[EnvironmentConfig], Env]
MINATAR = "MinAtar/"
# Games without a limit of their own can last for ever: a ball that hits nothing, say.
MINATAR_STEPS = 10_000
# MinAtar's own default of the probability that a game repeats the action before.
MINATAR_STICKY = 0.1
# Entry points of environments that start no programs.
WITHOUT_PROGRAMS = ("gymnasium.envs.", "minatar.")
ADVICE = "to rebuild simulators that fail now and then, pass --max-env-restarts N"
log = logging.getLogger(__name__)


def check_environment(config: EnvironmentConfig, *, dry: bool = False) -> None:
    """Import what the settings name, and raise ConfigError if it, or the Gymnasium id, is not known."""
    for module in config.import_:
        import_named("import", module, module)
    for wrapper in config.wrapper:
        _wrapper(wrapper)
    if config.env == SOLVER:
        check_solver(config, dry=dry)
        return
    if is_atari(config.env):
        check_atari(config)
        for name in ("action_masks", "log_info", "max_env_restarts"):
            if getattr(config, name):
                raise ConfigError.because(name, "not available for ALE/ ids; leave it out")
        return
    if config.env.startswith(MINATAR):
        _register_minatar(config.env)
    # It registers ALE's ids, where one of them is meant.
    current_id(config.env)
    check_name(config.env)


def _wrapper(value: str) -> Callable[[Env], Env]:
    """What `--wrapper` names. Raises ConfigError."""
    if (given := provided(value)) is not None:
        return given
    module, _, name = value.partition(":")
    if not name:
        raise ConfigError("wrapper", value, "module:callable, such as gymnasium.wrappers:FlattenObservation")
    found = getattr(import_named("wrapper", value, module), name, None)
    if not callable(found):
        raise ConfigError("wrapper", value, f"something in {module} that can be called with an environment")
    return found  # type: ignore[no-any-return]


def _register_minatar(env: str) -> None:
    """Make MinAtar's ids known: it does not do so by itself."""
    try:
        from minatar.gym import register_envs
    except ImportError as error:
        reason = f"{env} requires MinAtar: pip install 'gala-mpi[minatar]' ({first_line(error)})"
        raise ConfigError.because("env", reason) from error
    if f"{MINATAR}Breakout-v1" not in gymnasium.registry:
        register_envs()


@contextlib.contextmanager
def refused(env: str) -> Iterator[None]:
    """Before the first step, what is wrong with an environment is a refusal of it, in one line: ConfigError.

    Not so a program's end (EndedProgramError): that is told as it is.
    """
    try:
        yield
    except EndedProgramError:
        raise
    except (SimulatorError, SpaceError) as error:
        raise ConfigError.because("env", f"{env}: {error}") from error


class _ForgetsTheLastGame(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A game of MinAtar repeats the action before at times: at its first step, that of the game before."""

    def reset(self, **options: Any) -> tuple[Any, dict[str, Any]]:
        self.unwrapped.game.last_action = 0  # type: ignore[attr-defined]
        return super().reset(**options)


def step_limit(config: EnvironmentConfig) -> int | None:
    """Steps after which an episode is truncated; None: the environment's own limit."""
    return config.max_episode_steps or (MINATAR_STEPS if config.env.startswith(MINATAR) else None)


def rules_of(config: EnvironmentConfig) -> dict[str, Any]:
    """The rules that games are played by, by name, whether they were chosen or are the environment's own.

    After `check_environment`.
    """
    if is_atari(config.env):
        found = {name: getattr(config, name) for name in ("frame_skip", "max_frames", "noop_max", "sticky_actions")}
        return found | {"fire_after_lost_life": config.episodic_life}
    limit = step_limit(config) or config.keywords.get("max_episode_steps") or spec_of(config.env).max_episode_steps
    found = {"truncated_after": limit} if limit else {}
    if config.env.startswith(MINATAR):
        found["sticky_actions"] = config.keywords.get("sticky_action_prob", MINATAR_STICKY)
    return found


def make_one(config: EnvironmentConfig, **given: Any) -> Env:
    """One simulator, with its wrappers, after `check_environment`. It is given `given` beside its own settings."""
    options = dict(keyword(text, current_instance()) for text in config.env_kwargs) | given
    limit = step_limit(config)
    if limit is not None:
        options["max_episode_steps"] = limit
    env = make_solver(config) if config.env == SOLVER else make_named(config.env, options)
    try:
        return _wrapped(env, config, options.get("max_episode_steps"))
    except Exception:
        # It may have started a program.
        with contextlib.suppress(Exception):
            env.close()
        raise


def _wrapped(env: Env, config: EnvironmentConfig, limit: int | None) -> Env:
    if isinstance(env, SolverEnv) and env.declared.agents > 1:
        return SolverTeam(env, config)
    adapt_resets(env)
    if config.env.startswith(MINATAR):
        env = _ForgetsTheLastGame(env)
    for name in config.wrapper:
        env = _wrapper(name)(env)
        if not isinstance(env, gymnasium.Env) and not is_parallel(env):
            raise TypeError(f"--wrapper {name} gave {env!r:.80}; expected an environment")
        adapt_resets(env)
    if is_parallel(env):
        return Team(env, limit, masks=config.action_masks, warns=current_instance().index == 0)
    return WithMasks(env, masked_space(env.observation_space, env.action_space)) if config.action_masks else env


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
    `site` says which instances of the job they are. With `apart`, workers and solvers get a `background`.
    Raises ConfigError if the id is not known, if they cannot be made, or have spaces that cannot be served.
    """
    seed_at_start(*stream)
    check_environment(config)
    if is_atari(config.env):
        return make_atari(config, threads)
    if config.workers > threads:
        log.warning(
            "--workers %d, but this rank has %d of its node's cores: give each rank more", config.workers, threads
        )
    site, temporary = site or Site(), temporary_root()
    site = replace(site, root=(site.root or temporary).absolute())
    cleanup = contextlib.ExitStack()
    cleanup.callback(_remover(config, temporary))
    marking = _reaped(config, cleanup)
    groups: list[VectorEnv[Any, Any, Any]] = []
    background: Background[Step] | None = None
    if apart and (config.workers or (config.env == SOLVER and not config.wrapper)):
        config = _split(config)
        background = Background(config.simulator_groups)
    makers = [partial(_vectorised, config, numbers, make, stream, rendered, site) for numbers in config.groups]
    with refused(config.env):
        try:
            with marking, side_by_side(config, map(site.instance, range(0 if config.workers else config.simulators))):
                _make_groups(groups, makers, None if is_mpi_solver(config) else background)
            simulators = Simulators(
                *groups,
                scale_actions=config.scale_actions,
                restarts=Restarts(config.max_env_restarts, site),
                keys=() if site.first else config.log_info,
                advice=_advice(config, site),
            )
        except (SimulatorError, SpaceError):
            for made in groups:
                with contextlib.suppress(Exception):
                    made.close()
            cleanup.close()
            raise
    simulators.background = background
    simulators.marking = marking
    simulators.checks_flags = not (site.first or site.evaluation)
    simulators.after_close = weakref.finalize(simulators, cleanup.close)
    return simulators


def _reaped(config: EnvironmentConfig, cleanup: contextlib.ExitStack) -> contextlib.AbstractContextManager[None]:
    """Have the programs that these simulators start end with this process; returns the block to call them in."""
    if not (config.workers or config.wrapper or config.env_command):
        known = gymnasium.registry.get(config.env)
        if is_mpi_solver(config) or (known and str(known.entry_point).startswith(WITHOUT_PROGRAMS)):
            return contextlib.nullcontext()
    reaper = own_reaper()
    reaper.open()
    cleanup.callback(reaper.close)
    # Workers and solvers have the mark from their start.
    in_children = config.workers or (config.env == SOLVER and not config.wrapper)
    return contextlib.nullcontext() if in_children else reaper


def _remover(config: EnvironmentConfig, folder: Path) -> Callable[[], object]:
    """What removes a temporary folder with the simulators. That of an MPI solver stays until it has closed."""
    remove = partial(shutil.rmtree, folder, ignore_errors=True)
    if is_mpi_solver(config) and solver_env.launched:
        solver_env.launched.after_close.append(remove)
        return lambda: None
    return remove


def _split(config: EnvironmentConfig) -> EnvironmentConfig:
    """With a group for each worker or solver, as far as groups of equal size allow."""
    size = config.simulators // config.simulator_groups
    workers = min(config.workers, size)
    parts = math.gcd(size, workers)
    return replace(config, simulator_groups=config.simulator_groups * parts, workers=workers // parts)


def _make_groups(
    groups: list[Vector], makers: Sequence[Callable[[], Vector]], background: Background[Step] | None
) -> None:
    """Add to `groups` what is made, also if some maker raises."""
    if background is None:
        groups.extend(make() for make in makers)
        return
    futures = [background.pool.submit(make) for make in makers]
    groups.extend(one.result() for one in futures if one.exception() is None)
    for one in futures:
        one.result()


def is_mpi_solver(config: EnvironmentConfig) -> bool:
    """Whether the environment is a solver that was launched beside gala-mpi."""
    return config.env == SOLVER and config.env_command is None


def _advice(config: EnvironmentConfig, site: Site) -> str:
    """What the error of a step says about restarts."""
    if config.ranks_per_simulator > 1:
        return "with --ranks-per-simulator, --max-env-restarts covers only values that are not finite"
    if is_mpi_solver(config):
        return "MPI cannot restart a solver's ranks, so --max-env-restarts covers only values that are not finite"
    return "" if config.max_env_restarts or site.evaluation else ADVICE


def _vectorised(
    config: EnvironmentConfig, numbers: range, make_shared: MakeEnv, stream: tuple[int, ...], rendered: bool, site: Site
) -> VectorEnv[Any, Any, Any]:
    """The simulators of these numbers."""
    if config.ranks_per_simulator > 1 and not rendered:
        # Not tolerant: after an exception on one of its ranks the others may wait within MPI for ever.
        makers = [partial(make_shared, config)] * len(numbers)
        shared = SerialVectorEnv(makers, numbers.start, site=site, keys=config.log_info)
        shared.reports_failed_resets = config.simulators == 1
        return shared
    if config.workers:
        make = partial(_in_worker, config, pack_provided([config.env, *config.wrapper]), stream, rendered, site)
        tolerant = config.max_env_restarts > 0
        return WorkerVectorEnv(numbers, config.workers, make, config.simulator_timeout_s, tolerant=tolerant)
    # In this process: MPI forbids forking after its start, and processes of light tasks cost more than they give.
    own = None if rendered else _own_vector(config, numbers, site)
    return own or _one_after_the_other(config, numbers, rendered, site)


def _own_vector(config: EnvironmentConfig, numbers: range, site: Site) -> OwnVectorEnv | None:
    """The environment's own vector, if it has one, and no setting needs its simulators one by one."""
    spec = spec_of(config.env)
    if not spec.vector_entry_point or str(spec.entry_point).startswith(SAVABLE):
        return None
    single = [name for name in ("wrapper", "max_env_restarts", "action_masks") if getattr(config, name)]
    if single and spec.entry_point is None:
        raise ConfigError.because(single[0], f"{config.env} has only a vector_entry_point; register an entry_point too")
    if single or (spec.entry_point and any(map(has_placeholder, config.env_kwargs))):
        return None
    instance = site.instance(numbers.start)
    options = dict(keyword(text, instance) for text in config.env_kwargs)
    limit = {} if config.max_episode_steps is None else {"max_episode_steps": config.max_episode_steps}
    try:
        with making(instance):
            return OwnVectorEnv.make(config.env, len(numbers), options | limit, config.log_info)
    except SimulatorError as error:
        if spec.entry_point is None or isinstance(error, EndedProgramError):
            raise
        log.warning("the simulators step one after the other: %s", error)
        return None


def _one_after_the_other(
    config: EnvironmentConfig, numbers: range, rendered: bool, site: Site, restarts: Sequence[int] = ()
) -> SerialVectorEnv:
    makers = [partial(make_one, config)] * len(numbers)
    if rendered and numbers.start == 0:
        makers[0] = partial(make_one, config, render_mode="rgb_array")
    tolerant = config.max_env_restarts > 0 and not is_mpi_solver(config)
    kind = SolverVectorEnv if config.env == SOLVER else SerialVectorEnv
    made = kind(makers, numbers.start, site=site, keys=config.log_info, tolerant=tolerant, restarts=restarts)
    made.reports_failed_resets = True
    return made


def _in_worker(
    config: EnvironmentConfig,
    callables: bytes,
    stream: tuple[int, ...],
    rendered: bool,
    site: Site,
    numbers: range,
    restarts: Sequence[int],
) -> SerialVectorEnv:
    """The simulators of a rank that one of its workers steps, in the worker's process."""
    own = (*stream, numbers.start, *restarts[:1]) if stream else ()
    seed_at_start(*own)
    unpack_provided(callables)
    check_environment(config)
    # The user's modules may have loaded torch.
    seed_at_start(*own)
    with side_by_side(config, map(site.instance, numbers, restarts or [0] * len(numbers))):
        return _one_after_the_other(config, numbers, rendered, site, restarts=restarts)
