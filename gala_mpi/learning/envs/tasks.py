"""Tasks: what a Gymnasium id, its settings and its wrappers stand for, and the simulators of a rank that play it.

A rank's simulators are vectorised the best way that the environment offers: Atari by ALE's threads; others in worker
processes if there are to be any, else by a vector entry point of their own, else one after the other in the rank. Those
of Gymnasium's classic control always go one after the other: so their state can be saved.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import gymnasium
from gymnasium.vector import VectorEnv

from gala_mpi.config import EnvironmentConfig
from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.learning.envs.atari import check_atari, is_atari, make_atari
from gala_mpi.learning.envs.atari_ids import current_id
from gala_mpi.learning.envs.environments import Simulators
from gala_mpi.learning.envs.own_vector import OwnVectorEnv
from gala_mpi.learning.envs.registry import check_name, make_named, spec_of
from gala_mpi.learning.envs.seeding import seed_at_start
from gala_mpi.learning.envs.simulator_state import SAVABLE
from gala_mpi.learning.envs.spaces import SpaceError
from gala_mpi.learning.envs.vector_env import SerialVectorEnv
from gala_mpi.learning.envs.workers import WorkerVectorEnv
from gala_mpi.user_code import EndedProgramError, SimulatorError, import_named

Env = gymnasium.Env[Any, Any]
MakeEnv = Callable[[EnvironmentConfig], Env]
MINATAR = "MinAtar/"
# Games without a limit of their own can last for ever: a ball that hits nothing, say.
MINATAR_STEPS = 10_000
# MinAtar's own default of the probability that a game repeats the action before.
MINATAR_STICKY = 0.1
log = logging.getLogger(__name__)


def check_environment(config: EnvironmentConfig) -> None:
    """Import what the settings name, and raise ConfigError if it, or the Gymnasium id, is not known."""
    for module in config.import_:
        import_named("import", module, module)
    for wrapper in config.wrapper:
        _wrapper(wrapper)
    if is_atari(config.env):
        check_atari(config)
        return
    if config.env.startswith(MINATAR):
        _register_minatar(config.env)
    # It registers ALE's ids, where one of them is meant.
    current_id(config.env)
    check_name(config.env)


def _wrapper(value: str) -> Callable[[Env], Env]:
    """What `--wrapper` names. Raises ConfigError."""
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
    options = config.keywords | given
    limit = step_limit(config)
    if limit is not None:
        options["max_episode_steps"] = limit
    env = make_named(config.env, options)
    if config.env.startswith(MINATAR):
        env = _ForgetsTheLastGame(env)
    for name in config.wrapper:
        env = _wrapper(name)(env)
        if not isinstance(env, gymnasium.Env):
            raise TypeError(f"--wrapper {name} gave {env!r:.80}; expected an environment")
    return env


def make_simulators(
    config: EnvironmentConfig,
    threads: int,
    make: MakeEnv = make_one,
    *,
    stream: tuple[int, ...] = (),
    rendered: bool = False,
) -> Simulators:
    """The simulators of one rank; by `make`, if several ranks share each.

    `stream` seeds the global generators for imports and constructors. If `rendered`, the first simulator can render.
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
    groups: list[VectorEnv[Any, Any, Any]] = []
    with refused(config.env):
        try:
            for numbers in config.groups:
                groups.append(_vectorised(config, numbers, make, stream, rendered))
            return Simulators(*groups, scale_actions=config.scale_actions)
        except (SimulatorError, SpaceError):
            for made in groups:
                with contextlib.suppress(Exception):
                    made.close()
            raise


def _vectorised(
    config: EnvironmentConfig, numbers: range, make_shared: MakeEnv, stream: tuple[int, ...], rendered: bool
) -> VectorEnv[Any, Any, Any]:
    """The simulators of these numbers."""
    if config.ranks_per_simulator > 1 and not rendered:
        return SerialVectorEnv([partial(make_shared, config)] * len(numbers), numbers.start)
    if config.workers:
        make = partial(make_worker, config, stream=stream, rendered=rendered)
        return WorkerVectorEnv(numbers, config.workers, make, config.simulator_timeout_s)
    spec = spec_of(config.env)
    if spec.vector_entry_point and not (config.wrapper or rendered) and not str(spec.entry_point).startswith(SAVABLE):
        limit = {} if config.max_episode_steps is None else {"max_episode_steps": config.max_episode_steps}
        try:
            return OwnVectorEnv.make(config.env, len(numbers), config.keywords | limit)
        except EndedProgramError:
            raise
        except SimulatorError as error:
            if spec.entry_point is None:
                raise
            log.warning("the simulators step one after the other: %s", error)
    # In this process: MPI forbids forking after its start, and processes of light tasks cost more than they give.
    return _one_after_the_other(config, numbers, rendered)


def _one_after_the_other(config: EnvironmentConfig, numbers: range, rendered: bool) -> SerialVectorEnv:
    makers = [partial(make_one, config)] * len(numbers)
    if rendered and numbers.start == 0:
        makers[0] = partial(make_one, config, render_mode="rgb_array")
    return SerialVectorEnv(makers, numbers.start)


def make_worker(
    config: EnvironmentConfig, numbers: range, *, stream: tuple[int, ...] = (), rendered: bool = False
) -> SerialVectorEnv:
    """The simulators of a rank that one of its workers steps, in the worker's process."""
    own = (*stream, numbers.start) if stream else ()
    seed_at_start(*own)
    check_environment(config)
    # The user's modules may have loaded torch.
    seed_at_start(*own)
    return _one_after_the_other(config, numbers, rendered)
