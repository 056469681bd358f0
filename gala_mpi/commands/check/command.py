"""gala-mpi check --env X: play a few steps before an allocation is spent. Rank 0 plays, and no run is written."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.config import EnvironmentConfig, Repeated, arguments, settings
from gala_mpi.config.ranges import above_zero, at_least
from gala_mpi.errors import ConfigError
from gala_mpi.exit_codes import EXIT_OK
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HELP = "Play a few steps of a simulator, and show its costs, ranges and faults: gala-mpi check --env Pendulum-v1"


@dataclass(frozen=True)
class CheckOptions:
    """The environment, as `train` names it, and how long it is played."""

    env: str | None = None
    """The environment, as for train."""
    env_kwargs: Repeated = ()
    """An argument for the environment, as key=value. Repeat the option for each."""
    import_: Repeated = ()
    """A module to import first. Repeat the option for each."""
    wrapper: Repeated = ()
    """A wrapper, as module:callable. Repeat the option for each, the innermost first."""
    env_command: str | None = None
    """The command that starts a solver, in place of --env."""
    preset: str | None = None
    """A built-in preset or a TOML file, whose environment settings apply."""
    max_episode_steps: int | None = None
    """Steps after which an episode is truncated; by default the environment's own limit."""
    action_masks: bool = False
    """Take only the actions that the environment allows."""
    max_env_restarts: int = 0
    """Times that the simulator may be rebuilt after a failure."""
    simulator_timeout_s: float = EnvironmentConfig.simulator_timeout_s
    """Seconds that one step or reset may take."""
    seed: int = 1
    """Seed of the episodes and the random actions."""
    time_limit_s: float = 60.0
    """Seconds to play at most, once the simulator has started. One reset and one step are always played."""

    def __post_init__(self) -> None:
        above_zero(self, "time_limit_s")
        at_least(self, 0, "seed", below=2**30)
        if not (self.env or self.env_command or self.preset):
            raise ConfigError.because("env", "not given; name the environment by --env, --env-command or --preset")


def help_text(_args: list[str]) -> str:
    """What `gala-mpi check --help` prints."""
    return arguments.help_text(CheckOptions, "check", HELP)


def run(args: list[str], comm: Intracomm) -> int:
    """Check, and report on rank 0; returns the exit code, which warnings do not change. Collective."""
    on_all_ranks(comm, lambda: check(args, Watchdog("check")) if comm.rank == 0 else None)
    return EXIT_OK


def check(args: list[str], watchdog: Watchdog, clock: Callable[[], float] = time.perf_counter) -> None:
    """Play, and print the report. Local.

    Raises UsageError if the environment cannot begin. If a later call of it fails, that is raised after the
    measurements so far have been printed.
    """
    logged = _WarningCount()
    logging.getLogger("gala_mpi").addHandler(logged)
    try:
        measured, verdicts = _play(args, watchdog, clock)
    finally:
        logging.getLogger("gala_mpi").removeHandler(logged)
    nothing_found = f"no warnings beside the {logged.count} above" if logged.count else "no warnings"
    output.say("\n".join([*measured, *(verdicts or [nothing_found])]))


class _WarningCount(logging.Handler):
    """Counts the warnings that are logged before the report, such as those about a task file."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.count = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.count += 1


def _play(args: list[str], watchdog: Watchdog, clock: Callable[[], float]) -> tuple[list[str], list[str]]:
    """The report's lines of measurements, and those of findings."""
    given = arguments.read(CheckOptions, "check", args)
    options = settings.build(CheckOptions, given)
    # Only now: they import Gymnasium, and a bad option should be told at once.
    from gala_mpi.commands.check.episodes import Player
    from gala_mpi.commands.check.findings import findings
    from gala_mpi.commands.check.report import measurements
    from gala_mpi.commands.check.trials import Trials
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.envs.making import make_simulators, refused
    from gala_mpi.envs.rate_limit import RateLimit

    config = _environment(given)
    kind = kind_of(config)
    # Only the first is played, but a mistake in another should not wait for the job.
    for condition in kind.conditions():
        kind.check_condition(condition)
    timeout_s = config.simulator_timeout_s
    began_s = clock()
    with watchdog.limit(IMPORTS_WITHIN_S + timeout_s, "the simulator has not started (--simulator-timeout-s)"):
        simulators = make_simulators(config, 1, stream=(options.seed, 0))
    start_s = clock() - began_s
    first_call = [refused(config.env)]

    def around_call() -> contextlib.ExitStack:
        stack = contextlib.ExitStack()
        if first_call:
            stack.enter_context(first_call.pop())
        complaint = f"the simulator: no answer within {timeout_s:g} s (--simulator-timeout-s)"
        stack.enter_context(watchdog.limit(timeout_s, complaint, renewed=True))
        return stack

    limit = RateLimit.of(config, simulators.observations, simulators.actions)
    trials = Trials(Player(simulators, clock, around_call, limit), options.seed)
    try:
        trials.play(options.time_limit_s)
    except Exception:
        if trials.player.step_times_s:
            output.say("\n".join([*measurements(trials, start_s), f"the simulator failed under {trials.playing}"]))
        raise
    finally:
        with around_call():
            simulators.close()
    found = findings(trials, kind.longest_episode())
    lines = [f"warning: {text}" for text in simulators.chain.warnings]
    lines += [f"{'warning' if one.is_warning else 'not judged'}: {one.text}" for one in found]
    return [*measurements(trials, start_s)], lines


def _environment(given: dict[str, object]) -> EnvironmentConfig:
    """That which `train` would make, as one simulator whose rewards and episodes are its own."""
    from gala_mpi.train.settings.checks import read_settings

    named = {name: value for name, value in given.items() if name != "time_limit_s"}
    named |= {"simulators": 1, "simulator_groups": 1, "workers": 0, "ranks_per_simulator": 1}
    trained = read_settings(named, 1, dry=True).settings.config.environment
    return replace(trained, clip_rewards=False, episodic_life=False)
