"""gala-mpi check --env X: play a few steps before an allocation is spent. Rank 0 plays, and no run is written."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.errors import ConfigError
from gala_mpi.exit_codes import EXIT_OK
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog
from gala_mpi.settings import EnvironmentConfig, Repeated, arguments, settings
from gala_mpi.settings.ranges import above_zero, at_least

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.evaluation.check.measuring import Meter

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
    action_masks: bool | None = None
    """Take only the actions that the environment allows. By default its masks are used if it offers any."""
    max_env_restarts: int = 0
    """Times that the simulator may be rebuilt after a failure. By default the first one is reported."""
    simulator_timeout_s: float = EnvironmentConfig.simulator_timeout_s
    """Seconds that one step or reset may take."""
    seed: int = 1
    """Seed of the episodes and the random actions."""
    time_limit_s: float = 60.0
    """Seconds to play at most, once the simulator has started. One reset and one step are always played.
    Operating conditions share the time."""
    condition: Repeated = ()
    """An operating condition, as for train. Each is played, as are those of a task file."""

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
    given = arguments.read(CheckOptions, "check", args)
    options = settings.build(CheckOptions, given)
    # Only now: they import Gymnasium, and a bad option should be told at once.
    from gala_mpi.envs.conditions import in_condition
    from gala_mpi.envs.kinds.registry import kind_of

    with _WarningCount() as logged:
        trained = _environment(given)
        kind = kind_of(trained)
        conditions = kind.conditions()
        # A mistake in the last one should not wait until the others have been played.
        for condition in conditions:
            kind.check_condition(condition)
        lines = _verify(trained, watchdog)
        each = replace(options, time_limit_s=options.time_limit_s / len(conditions))
        for condition in conditions:
            if len(conditions) > 1:
                gap = "" if condition is conditions[0] else "\n"
                output.say(f"{gap}condition {condition.name}")
            config = in_condition(trained, condition) if len(conditions) > 1 else trained
            measured, verdicts = _play(config, each, watchdog, clock)
            nothing_found = f"no warnings beside the {logged.count} above" if logged.count else "no warnings"
            output.say("\n".join([*lines, *measured, *(verdicts or [nothing_found])]))
            lines = []


class _WarningCount(logging.Handler):
    """Counts the warnings that are logged before the report, such as those about a task file."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.count = 0

    def __enter__(self) -> _WarningCount:
        logging.getLogger("gala_mpi").addHandler(self)
        return self

    def __exit__(self, *error: object) -> None:
        logging.getLogger("gala_mpi").removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.count += 1


def _environment(given: dict[str, object]) -> EnvironmentConfig:
    """Return the environment that `train` would make, but with its own rewards and episodes, and on one rank."""
    from gala_mpi.train.settings.checks import read_settings

    named = {name: value for name, value in given.items() if name != "time_limit_s"}
    named = {"max_env_restarts": CheckOptions.max_env_restarts, **named, "ranks_per_simulator": 1}
    trained = read_settings(named, 1, dry=True).settings.config.environment
    return replace(trained, clip_rewards=False, episodic_life=False)


def _starting(config: EnvironmentConfig, watchdog: Watchdog) -> contextlib.AbstractContextManager[None]:
    complaint = "the simulator has not started (--simulator-timeout-s)"
    return watchdog.limit(IMPORTS_WITHIN_S + config.simulator_timeout_s, complaint, renewed=True)


def _verify(config: EnvironmentConfig, watchdog: Watchdog) -> list[str]:
    """Compare a simulator that is an altered copy with the user's plant. Raises ConfigError if they differ."""
    from gala_mpi.envs.instance import Instance
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.envs.workers.reaper import private_folder

    with _starting(config, watchdog), private_folder() as root:
        return kind_of(config).verify(Instance(root=root))


def _laid_out(config: EnvironmentConfig, simulators: int) -> EnvironmentConfig:
    """Return the settings for a few simulators. The user's code runs in a worker, whose crash can be reported."""
    from gala_mpi.envs.kinds.registry import kind_of

    kind = kind_of(config)
    is_users_code = kind.starts_programs and not kind.computes_elsewhere
    in_worker = config.workers > 0 or (is_users_code and not kind.obstacle_to_workers)
    return replace(config, simulators=simulators, total_simulators=None, simulator_groups=1, workers=int(in_worker))


def _play(
    trained: EnvironmentConfig, options: CheckOptions, watchdog: Watchdog, clock: Callable[[], float]
) -> tuple[list[str], list[str]]:
    """Play one condition, and return the report's lines of measurements, and those of findings."""
    from gala_mpi.envs.instance import Site
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.envs.making import make_simulators, refused
    from gala_mpi.evaluation.check.findings import findings
    from gala_mpi.evaluation.check.measuring import Meter
    from gala_mpi.evaluation.check.report import measurements
    from gala_mpi.evaluation.check.trials import Trials

    config = _laid_out(trained, 1)
    timeout_s = config.simulator_timeout_s
    site = Site(trial_limit_s=options.time_limit_s)
    began_s = clock()
    with _starting(config, watchdog):
        simulators = make_simulators(config, 1, stream=(options.seed, 0), site=site, find_masks=True)
    start_s = clock() - began_s
    first_call = [refused(config.env)]

    def around_call() -> contextlib.ExitStack:
        stack = contextlib.ExitStack()
        if first_call:
            stack.enter_context(first_call.pop())
        complaint = f"the simulator: no answer within {timeout_s:g} s (--simulator-timeout-s)"
        stack.enter_context(watchdog.limit(timeout_s, complaint, renewed=True))
        return stack

    meter = Meter(config, simulators, clock, around_call)
    trials = Trials(meter, options.seed)
    try:
        trials.play(options.time_limit_s)
    except Exception:
        if meter.outcomes:
            measured = measurements(trials, start_s) if meter.step_times_s else []
            output.say("\n".join([*measured, f"the simulator failed under {trials.playing}, in {meter.call}"]))
        raise
    finally:
        with around_call():
            simulators.close()
    found = findings(trials, kind_of(config).longest_episode())
    lines = [f"warning: {text}" for text in simulators.chain.warnings]
    lines += [f"{'warning' if one.is_warning else 'not judged'}: {one.text}" for one in found]
    measured = measurements(trials, start_s)
    if trained.simulators > 1 and kind_of(config).may_share_state and _has_time_for_two(meter, start_s):
        try:
            with _starting(config, watchdog), contextlib.closing(make_simulators(_laid_out(trained, 2), 2)) as two:
                if two.isolated:
                    measured.insert(0, "instances share state within a process, so each will have a worker of its own")
        except ConfigError as error:
            lines.insert(0, f"warning: training needs --simulators 1, as two cannot be made ({error})")
    return measured, lines


def _has_time_for_two(meter: Meter, start_s: float) -> bool:
    """Tell whether two simulators and their trial for shared state, which has some four episodes, fit the time left."""
    from gala_mpi.envs.shared_state import STEPS

    return meter.clock() + 4 * (start_s + meter.reset_times_s[-1] + STEPS * meter.step_times_s[-1]) < meter.end_s
