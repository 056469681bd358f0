"""--algorithm auto: it finds the candidates, tries the simulator, and applies a rule.

One rank chooses, and sends the result to all. docs/results/budgets.md has the rule's scores.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import replace
from typing import Any

from gala_mpi.control.policy_view import policy_spaces
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.making import check_environment
from gala_mpi.envs.seeding import keeping_globals, seed_at_start
from gala_mpi.errors import ConfigError
from gala_mpi.mpi.waiting import IMPORTS_WITHIN_S, Watchdog
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import AUTO, foreign_settings
from gala_mpi.settings.environment import named_environment
from gala_mpi.settings.resolve import with_file
from gala_mpi.settings.schema import flag_name
from gala_mpi.train.auto.probe import make_probe, run_probe
from gala_mpi.train.auto.rule import CANDIDATES, PPO, Behaviour, budget, choose, is_many
from gala_mpi.train.settings.checks import read_settings
from gala_mpi.train.settings.defaults import check_spaces
from gala_mpi.train.settings.resolve import Resolution, learning_ranks, resolve, saved_run, trained_run
from gala_mpi.units import count_of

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
        total = count_of(resolution.settings.values["total_steps"], "step")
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
        kind = kind_of(environment)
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
