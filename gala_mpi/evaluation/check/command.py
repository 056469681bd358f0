"""gala-mpi check --env X: take a few steps before an allocation is spent. It runs on rank 0, and writes no run."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from gala_mpi import output
from gala_mpi.envs.conditions import in_condition
from gala_mpi.envs.instance import Instance, Site
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import check_environment, make_simulators
from gala_mpi.envs.seeding import seed_at_start
from gala_mpi.envs.shared_state import STEPS
from gala_mpi.envs.workers.reaper import private_folder
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.check.findings import findings
from gala_mpi.evaluation.check.measuring import Meter
from gala_mpi.evaluation.check.report import measurements
from gala_mpi.evaluation.check.trials import Trials
from gala_mpi.evaluation.evaluator import Deadlines
from gala_mpi.exit_codes import EXIT_OK
from gala_mpi.mpi.collective import on_all_ranks
from gala_mpi.mpi.waiting import Watchdog
from gala_mpi.settings import EnvironmentConfig, Repeated
from gala_mpi.settings.ranges import above_zero, at_least
from gala_mpi.settings.resolve import environment_settings
from gala_mpi.settings.schema import flat_values
from gala_mpi.warning_log import WarningLog

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

HELP = "Take a few steps of a simulator, and show its costs, ranges and faults: gala-mpi check --env Pendulum-v1"
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CheckOptions:
    """The environment, as `train` names it, and how long it is tried."""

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
    simulator_timeout_s: float | None = None
    """Seconds that one step or reset may take; by default as for train."""
    seed: int = 1
    """Seed of the episodes and the random actions."""
    time_limit_s: float = 60.0
    """Seconds to run at most, once the simulator has started. One reset and one step are always taken.
    Operating conditions share the time."""
    condition: Repeated = ()
    """An operating condition, as for train. Each is tried, as are those of a task file."""

    def __post_init__(self) -> None:
        above_zero(self, "time_limit_s")
        at_least(self, 0, "seed", below=2**30)
        if not (self.env or self.env_command or self.preset):
            raise ConfigError.because("env", "not given; name the environment by --env, --env-command or --preset")


def run(options: CheckOptions, comm: Intracomm) -> int:
    """Check on rank 0, and return the exit code, which warnings do not change. Collective."""
    on_all_ranks(comm, lambda: check(options, Watchdog("check")) if comm.rank == 0 else None)
    return EXIT_OK


def check(options: CheckOptions, watchdog: Watchdog, clock: Callable[[], float] = time.perf_counter) -> None:
    """Try the environment in each of its conditions, and print the report.

    Raises UsageError if the environment cannot begin. If a later call of it fails, that is raised after the
    measurements so far have been printed.
    """
    with WarningLog() as warning_log:
        trained = _read_environment(options)
        deadlines = Deadlines(watchdog, trained.simulator_timeout_s)
        kind = kind_of(trained)
        conditions = kind.conditions()
        # A mistake in the last one should not wait until the others have been tried.
        for condition in conditions:
            kind.check_condition(condition)
        # A simulator that is an altered copy is compared with the user's plant.
        with deadlines.around_start(), private_folder() as root:
            lines = kind.verify(Instance(root=root))
        each = replace(options, time_limit_s=options.time_limit_s / len(conditions))
        for condition in conditions:
            if len(conditions) > 1:
                gap = "" if condition is conditions[0] else "\n"
                output.say(f"{gap}condition {condition.name}")
            config = in_condition(trained, condition) if len(conditions) > 1 else trained
            measured, verdicts = _try_condition(config, each, deadlines, clock)
            earlier = len(warning_log.texts)
            nothing_found = f"no warnings beside the {earlier} above" if earlier else "no warnings"
            output.say("\n".join([*lines, *measured, *(verdicts or [nothing_found])]))
            lines = []


def _read_environment(options: CheckOptions) -> EnvironmentConfig:
    """Return the environment that `train` would make, but with its own rewards and episodes, and on one rank."""
    flags = {name: value for name, value in flat_values(options).items() if value not in (None, ())}
    del flags["time_limit_s"]
    flags["ranks_per_simulator"] = 1
    # From here on the user's modules are imported.
    seed_at_start(options.seed, 0)
    trained = environment_settings(flags, lambda named: kind_of(named).default_settings())
    trained = replace(trained, **kind_of(trained).derive_settings(None))
    check_environment(trained, dry=True)
    for warning in kind_of(trained).warnings():
        log.warning("%s", warning)
    return replace(trained, clip_rewards=False, episodic_life=False)


def _laid_out(config: EnvironmentConfig, simulators: int) -> EnvironmentConfig:
    """Return the settings for a few simulators. The user's code runs in a worker, whose crash can be reported."""
    kind = kind_of(config)
    is_users_code = kind.traits.starts_programs and not kind.traits.computes_elsewhere
    in_worker = config.workers > 0 or (is_users_code and not kind.describe().obstacle_to_workers)
    return replace(config, simulators=simulators, total_simulators=None, simulator_groups=1, workers=int(in_worker))


def _try_condition(
    trained: EnvironmentConfig, options: CheckOptions, deadlines: Deadlines, clock: Callable[[], float]
) -> tuple[list[str], list[str]]:
    """Run the trials in one condition, and return the report's lines of measurements, and those of findings."""
    config = _laid_out(trained, 1)
    site = Site(trial_limit_s=options.time_limit_s)
    began_s = clock()
    with deadlines.around_start():
        simulators = make_simulators(config, 1, stream=(options.seed, 0), site=site, find_masks=True)
    start_s = clock() - began_s
    meter = Meter(config, simulators, clock, deadlines)
    trials = Trials(meter, options.seed)
    try:
        trials.run(options.time_limit_s)
    except Exception:
        if meter.outcomes:
            measured = measurements(trials, start_s) if meter.step_times_s else []
            output.say("\n".join([*measured, f"the simulator failed under {trials.activity}, in {meter.call}"]))
        raise
    finally:
        with deadlines.around_call(0):
            simulators.close()
    verdicts = [f"warning: {text}" for text in simulators.chain.warnings]
    for finding in findings(trials, kind_of(config).describe().longest_episode):
        verdicts.append(f"{'warning' if finding.is_warning else 'not judged'}: {finding.text}")
    measured = measurements(trials, start_s)
    if trained.simulators > 1 and kind_of(config).describe().may_share_state and _has_time_for_two(meter, start_s):
        try:
            with deadlines.around_start(), contextlib.closing(make_simulators(_laid_out(trained, 2), 2)) as two:
                if two.isolated:
                    measured.insert(0, "instances share state within a process, so each will have a worker of its own")
        except ConfigError as error:
            verdicts.insert(0, f"warning: training needs --simulators 1, as two cannot be made ({error})")
    return measured, verdicts


def _has_time_for_two(meter: Meter, start_s: float) -> bool:
    """Return whether two simulators and their trial for shared state, of some four episodes, fit the time left."""
    return meter.clock() + 4 * (start_s + meter.reset_times_s[-1] + STEPS * meter.step_times_s[-1]) < meter.end_s
