"""The choice of an algorithm and a budget by --algorithm auto.

One rank finds the candidates, tries a simulator, and applies the rule. The steps of the trial are neither learned from
nor counted. docs/results/budgets.md has the rule's scores.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from gala_mpi.control.policy_view import policy_spaces, policy_view
from gala_mpi.envs.instance import SimulatorPlacement, keeping_globals, seed_at_start
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.making import check_environment, make_simulators
from gala_mpi.envs.simulators import Simulators
from gala_mpi.errors import ConfigError
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog
from gala_mpi.settings import EnvironmentConfig, TrainConfig
from gala_mpi.settings.algorithms import AUTO, foreign_settings
from gala_mpi.settings.env_kwargs import keyword
from gala_mpi.settings.environment import named_environment
from gala_mpi.settings.resolve import with_file
from gala_mpi.settings.schema import flag_name
from gala_mpi.train.configure import Resolution, learning_ranks, read_settings, resolve, saved_run, trained_run
from gala_mpi.train.scaling import check_spaces
from gala_mpi.units import duration, format_count, rounded
from gala_mpi.user_code import EndedProgramError, one_line

PPO = "ppo"
SAC = "sac"
MODEL_BASED = "model-based"
CANDIDATES = (PPO, SAC, MODEL_BASED)

# From here on PPO is chosen. The suite gives it fewer steps only on its two easiest tasks.
PPO_LEAST_STEPS = 20_000
# Up to here SAC does no better than the model-based learner, even if episodes end in falls.
SAC_TOO_FEW_STEPS = 2000
# For a run that names no budget.
BUDGETS = {PPO: 100_000, SAC: 10_000, MODEL_BASED: 2000}
# With less, a job has too few updates.
STEPS_PER_RANK = {PPO: 1000, SAC: 100, MODEL_BASED: 100}
# Steps are cheap if PPO's budget takes at most this long, or at most --time-limit-s.
PATIENCE_S = 300.0

# The candidates in the order of preference.
FOR_MANY_STEPS = (PPO, SAC, MODEL_BASED)
# SAC ends below no control on the film.
FOR_FEW_STEPS = (MODEL_BASED, SAC, PPO)
# SAC balances the suite's double pendulum in every seed, and the model-based learner does not.
FOR_FEW_STEPS_WITH_FALLS = (SAC, MODEL_BASED, PPO)


@dataclass(frozen=True)
class Behaviour:
    """The result of a trial: the time of a step, and whether an episode terminated before its time."""

    step_s: float
    falls: bool


def is_many(steps: int, ranks: int) -> bool:
    """Return whether a budget of `steps` is large enough for PPO on the learning `ranks`."""
    return steps >= max(PPO_LEAST_STEPS, STEPS_PER_RANK[PPO] * ranks)


def budget(algorithm: str, ranks: int) -> int:
    """Return the steps that one of the CANDIDATES gets if the user names none."""
    return max(BUDGETS[algorithm], STEPS_PER_RANK[algorithm] * ranks)


def choose(
    candidates: Collection[str], steps: int | None, ranks: int, behaviour: Behaviour | None, time_limit_s: float | None
) -> tuple[str, str]:
    """Return one of the `candidates`, and the reason.

    Args:
        candidates: The algorithms that the settings and spaces allow.
        steps: The budget, if one is given. It decides without the clock, so a busy machine makes the same choice.
        ranks: The number of learning ranks.
        behaviour: The result of a trial. Without one, steps count as slow, and episodes as free of falls.
        time_limit_s: The run's time limit, if it has one.
    """
    if steps is not None:
        many = is_many(steps, ranks)
        reason = f"the budget is {'large enough' if many else 'too small'} for PPO on {format_count(ranks, 'rank')}"
    elif behaviour is not None:
        needed_s = budget(PPO, ranks) * behaviour.step_s / ranks
        many = needed_s <= (time_limit_s or PATIENCE_S)
        reason = f"at {rounded(1000 * behaviour.step_s)} ms a step, PPO's budget takes {duration(needed_s)}"
    else:
        many = False
        reason = "steps are assumed to be slow"

    if many:
        order = FOR_MANY_STEPS
    elif steps is not None and steps <= SAC_TOO_FEW_STEPS:
        order = FOR_FEW_STEPS
        reason += ", and for SAC"
    elif behaviour is None:
        order = FOR_FEW_STEPS
        reason += ", and the simulator was not tried"
    elif behaviour.falls:
        order = FOR_FEW_STEPS_WITH_FALLS
        reason += ", and episodes terminate early"
    else:
        order = FOR_FEW_STEPS
        reason += ", and no episode terminated early"
    return next(name for name in order if name in candidates), reason


# The trial ends at whichever comes first.
MOST_STEPS = 400
LONGEST_S = 10.0
# In half ranges, around the middle or the base controller's action: about how the model-based learner begins.
ACTION_DEVIATION = 0.25


def make_probe(config: EnvironmentConfig) -> Simulators:
    """Make one simulator in a temporary folder, in a worker if training has any. Raises ConfigError."""
    recording = find_kind(config).traits.recording_keywords
    env_kwargs = tuple(text for text in config.env_kwargs if keyword(text)[0] not in recording)
    single = replace(config, simulators=1, simulator_groups=1, workers=min(config.workers, 1), env_kwargs=env_kwargs)
    # A simulator for evaluation gives no warnings. Those of training will.
    simulators = make_simulators(single, 1, site=SimulatorPlacement(evaluation=True))
    simulators.checks.skip_bounds()
    return simulators


def run_probe(config: EnvironmentConfig, simulators: Simulators) -> Behaviour:
    """Take gentle random actions, which must be continuous and bounded. Raises ConfigError if the simulator fails.

    The first step is not timed: a solver may read its mesh or compile in it. Later resets count towards the steps.
    """
    view = policy_view(config, simulators)
    shape = MOST_STEPS, view.count, view.actions.count
    actions = np.random.default_rng(0).normal(0, ACTION_DEVIATION, shape).clip(-1, 1).astype(np.float32)
    longest = find_kind(config).describe().longest_episode
    terminations: list[int] = []
    ends_s: list[float] = []
    with _in_one_line(config.env):
        view.reset(0)
        for action in actions:
            step = view.step(action)
            ends_s.append(time.monotonic())
            for episode in step.episodes:
                longest = max(longest, episode.length)
                if step.terminated.any():
                    terminations.append(episode.length)
            if ends_s[-1] - ends_s[0] >= LONGEST_S:
                break
    # Many solvers terminate every episode at the same length, which is no fall.
    longest = max(longest, simulators.oldest_episode)
    step_s = (ends_s[-1] - ends_s[0]) / (len(ends_s) - 1) / view.count
    return Behaviour(step_s, falls=any(length < longest for length in terminations))


@contextmanager
def _in_one_line(env: str) -> Iterator[None]:
    try:
        yield
    except EndedProgramError:
        raise
    except Exception as error:
        reason = f"{env} failed in the trial of --algorithm auto ({one_line(error)}); examine it with gala-mpi check"
        raise ConfigError.because("env", reason) from error


SOURCE = "chosen by --algorithm auto"


def read_or_open(
    given: Mapping[str, Any], size: int, base: TrainConfig | None = None, *, dry: bool = False
) -> Resolution | OpenChoice:
    """Read a run's settings, or prepare the choice if its algorithm is open. No simulator is made.

    Args:
        given: The values of the flags or keywords, by name.
        size: The number of ranks in the job.
        base: A configuration that takes the place of a preset.
        dry: Whether this is a dry run, which may lack what only a job has.

    Raises:
        ConfigError: The run cannot start with these settings.
    """
    algorithm = given.get("algorithm")
    if algorithm != AUTO and (algorithm is not None or not named_environment(with_file(given)).chooses_algorithm):
        return read_settings(given, size, base, dry=dry)
    given = {name: value for name, value in given.items() if name != "algorithm"}
    if not (owner := _owner(with_file(given), base)):
        return OpenChoice(given, size, dry=dry)
    resolution = read_settings(given, size, base, dry=dry)
    if algorithm == AUTO:
        resolution.notes.append(f"auto: {resolution.settings.values['algorithm']}, because {owner} has that algorithm")
    return resolution


def _owner(given: Mapping[str, Any], base: TrainConfig | None) -> str | None:
    """Name what supplies all settings, and so the algorithm too, if anything does."""
    if base is not None:
        return "the config"
    if given.keys() & {"preset", "algorithm"}:
        return "the preset"
    if "resume" in given and saved_run(given["resume"]) is not None:
        return "the resumed run"
    if given.get("init_from") and not given.keys() & {"env", "env_command"}:
        return "the run of --init-from"
    if named_environment(given).tuned_presets:
        return "the environment's own preset"
    return None


class OpenChoice:
    """The algorithms that the `given` settings allow, in a job of `size` ranks. Raises ConfigError if there is none."""

    def __init__(self, given: Mapping[str, Any], size: int, *, dry: bool) -> None:
        self._flags = given
        self._given = with_file(given)
        self._size = size
        self._dry = dry
        # Why candidates have dropped out.
        self._limits: list[str] = []
        self._configs: dict[str, TrainConfig] = {}
        refusals = []
        for name in self._named_candidates():
            try:
                settings = resolve({**given, "algorithm": name}, size=size).settings
                self._ranks = learning_ranks(settings, size)
                self._configs[name] = settings.config
            except ConfigError as error:
                refusals.append(error)
                self._limits.append(f"the settings rule out {name}")
        if not self._configs:
            raise refusals[0]
        self._first = next(iter(self._configs.values()))

    def limit(self, watchdog: Watchdog) -> AbstractContextManager[None]:
        """Set the deadline of `decide`, in which the simulator is imported, made, reset, stepped twice and closed."""
        limit_s = IMPORTS_WITHIN_S + 5 * self._first.environment.simulator_timeout_s
        message = f"--algorithm auto: the trial of a simulator takes over {limit_s:g} s (--simulator-timeout-s)"
        return watchdog.limit(limit_s, message)

    def decide(self, watchdog: Watchdog | None = None) -> Resolution:
        """Choose, and return the run's settings with the reason among their notes. Raises ConfigError.

        It may try a simulator, each of whose steps the `watchdog` bounds.
        """
        steps = self._given.get("total_steps")
        suits_ppo = steps is not None and PPO in self._configs and is_many(steps, self._ranks)
        behaviour = self._try_simulator(watchdog) if len(self._configs) > 1 and not suits_ppo else None
        name = next(iter(self._configs))
        reasons = self._limits
        if len(self._configs) > 1:
            name, reason = choose(self._configs, steps, self._ranks, behaviour, self._given.get("time_limit_s"))
            reasons = [reason, *reasons]

        chosen: dict[str, Any] = {"algorithm": name}
        if steps is None and name in CANDIDATES:
            chosen["total_steps"] = budget(name, self._ranks)
        resolution = read_settings({**self._flags, **chosen}, self._size, dry=self._dry)
        resolution.settings.sources |= dict.fromkeys(chosen, SOURCE)
        total = format_count(resolution.settings.values["total_steps"], "step")
        resolution.notes.append(f"auto: {name} for {total}, because {'; '.join(reasons)}")
        return resolution

    def _named_candidates(self) -> list[str]:
        """Return the algorithm of --init-from, or else those that use all the given flags."""
        if folder := self._given.get("init_from"):
            self._limits.append("the run of --init-from has that algorithm")
            return [trained_run(folder).learner.algorithm]
        unused = {name: self._unused_flags(name) for name in CANDIDATES}
        self._limits += [f"{name} has no {flags[0]}" for name, flags in unused.items() if flags]
        if all(unused.values()):
            reason = f"no algorithm takes all these options ({', '.join(self._limits)}); leave some out, or name one"
            raise ConfigError.because("algorithm", reason)
        return [name for name, flags in unused.items() if not flags]

    def _unused_flags(self, algorithm: str) -> list[str]:
        names = [name for name in foreign_settings(algorithm) if self._given.get(name, False) is not False]
        return [flag_name(name) for name in names]

    def _try_simulator(self, watchdog: Watchdog | None) -> Behaviour | None:
        """Drop the candidates that its spaces rule out, and step it if that leaves a choice."""
        environment = self._first.environment
        kind = find_kind(environment)
        # Other ranks would have to take part in such a simulator.
        if kind.traits.calls_mpi or environment.ranks_per_simulator > 1 or (self._dry and kind.traits.is_costly):
            return None
        # The user's modules and constructors must draw what they draw without a trial, and in an evaluation.
        seed_at_start(self._first.run.seed, 0)
        check_environment(environment)
        environment = replace(environment, **kind.derive_settings(kind.config.env))
        timeout_s = environment.simulator_timeout_s
        message = f"--algorithm auto: a step of the trial takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        step_limit = watchdog.limit(timeout_s, message, renewed=True) if watchdog else nullcontext()
        with keeping_globals(), closing(make_probe(environment)) as simulators:
            self._drop_unfit(simulators)
            with step_limit:
                return run_probe(environment, simulators) if len(self._configs) > 1 else None

    def _drop_unfit(self, simulators: Simulators) -> None:
        refusals = {}
        for name, config in self._configs.items():
            try:
                spaces = policy_spaces(config.environment, simulators.observations, simulators.actions)
                check_spaces(config, *spaces)
            except ConfigError as error:
                refusals[name] = error
        self._configs = {name: config for name, config in self._configs.items() if name not in refusals}
        if not self._configs:
            raise next(iter(refusals.values()))
        if refusals:
            self._limits.append(f"the spaces rule out {' and '.join(refusals)}")
