"""The settings of a run that may leave its algorithm open. Local: one rank chooses, and sends the result to all."""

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
from gala_mpi.settings.algorithms import AUTO, foreign_settings, spec_for
from gala_mpi.settings.environment import named_environment
from gala_mpi.settings.resolve import with_file
from gala_mpi.train.auto import rule
from gala_mpi.train.auto.probe import make_probe, play
from gala_mpi.train.settings.checks import read_settings
from gala_mpi.train.settings.resolve import Resolution, learning_ranks, resolve, saved_run, trained_run
from gala_mpi.units import count_of

SOURCE = "chosen by --algorithm auto"


def read_or_open(
    given: Mapping[str, Any], size: int, base: TrainConfig | None = None, *, dry: bool = False
) -> Resolution | OpenChoice:
    """As `read_settings`, unless the algorithm is still to be chosen. No simulator is made. Raises ConfigError."""
    algorithm = given.get("algorithm")
    if algorithm != AUTO and (algorithm is not None or not named_environment(with_file(given)).chooses_algorithm):
        return read_settings(given, size, base, dry=dry)
    given = {name: value for name, value in given.items() if name != "algorithm"}
    if not (owner := _owner(with_file(given), base)):
        return OpenChoice(given, size, dry=dry)
    found = read_settings(given, size, base, dry=dry)
    if algorithm == AUTO:
        found.notes.append(f"auto: {found.settings.values['algorithm']}, because {owner} has that algorithm")
    return found


def _owner(given: Mapping[str, Any], base: TrainConfig | None) -> str | None:
    """What supplies all settings, and so the algorithm too."""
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
        """The deadline of all of `decide`: the simulator is imported, made, reset, stepped twice and closed."""
        limit_s = IMPORTS_WITHIN_S + 5 * self._first.environment.simulator_timeout_s
        complaint = f"--algorithm auto: the trial of a simulator takes over {limit_s:g} s (--simulator-timeout-s)"
        return watchdog.limit(limit_s, complaint)

    def decide(self, watchdog: Watchdog | None = None) -> Resolution:
        """As `read_settings`, with the reason among the notes. Raises ConfigError.

        It may try a simulator, each of whose steps the `watchdog` bounds.
        """
        steps = self._given.get("total_steps")
        suits_ppo = steps is not None and rule.PPO in self._configs and rule.is_many(steps, self._ranks)
        seen = self._try_simulator(watchdog) if len(self._configs) > 1 and not suits_ppo else None
        name = next(iter(self._configs))
        reasons = self._limits
        if len(self._configs) > 1:
            name, reason = rule.choose(self._configs, steps, self._ranks, seen, self._given.get("time_limit_s"))
            reasons = [reason, *reasons]

        chosen: dict[str, Any] = {"algorithm": name}
        if steps is None and name in rule.CANDIDATES:
            chosen["total_steps"] = rule.budget(name, self._ranks)
        found = read_settings({**self._flags, **chosen}, self._size, dry=self._dry)
        found.settings.sources |= dict.fromkeys(chosen, SOURCE)
        budget = count_of(found.settings.values["total_steps"], "step")
        found.notes.append(f"auto: {name} for {budget}, because {'; '.join(reasons)}")
        return found

    def _named_candidates(self) -> list[str]:
        """That of --init-from, or those that use all the given flags."""
        if folder := self._given.get("init_from"):
            self._limits.append("the run of --init-from has that algorithm")
            return [trained_run(folder).learner.algorithm]
        unused = {name: self._unused_flags(name) for name in rule.CANDIDATES}
        self._limits += [f"{name} has no {flags[0]}" for name, flags in unused.items() if flags]
        if all(unused.values()):
            reason = f"no algorithm takes all these options ({', '.join(self._limits)}); leave some out, or name one"
            raise ConfigError.because("algorithm", reason)
        return [name for name, flags in unused.items() if not flags]

    def _unused_flags(self, algorithm: str) -> list[str]:
        names = [name for name in foreign_settings(algorithm) if self._given.get(name, False) is not False]
        return [f"--{name.replace('_', '-')}" for name in names]

    def _try_simulator(self, watchdog: Watchdog | None) -> rule.Behaviour | None:
        """Drop the candidates that its spaces rule out, and play it if that leaves a choice."""
        environment = self._first.environment
        kind = kind_of(environment)
        # Other ranks would have to take part in such a simulator.
        if kind.calls_mpi or environment.ranks_per_simulator > 1 or (self._dry and not kind.starts_anywhere):
            return None
        # The user's modules and constructors must draw what they draw without a trial, and in an evaluation.
        seed_at_start(self._first.run.seed, 0)
        check_environment(environment)
        environment = replace(environment, **kind.limit_settings())
        timeout_s = environment.simulator_timeout_s
        complaint = f"--algorithm auto: a step of the trial takes longer than {timeout_s:g} s (--simulator-timeout-s)"
        step_limit = watchdog.limit(timeout_s, complaint, renewed=True) if watchdog else nullcontext()
        with keeping_globals(), closing(make_probe(environment)) as simulators:
            self._drop_unfit(simulators)
            with step_limit:
                return play(environment, simulators) if len(self._configs) > 1 else None

    def _drop_unfit(self, simulators: Simulators) -> None:
        refusals = {}
        for name, config in self._configs.items():
            try:
                spaces = policy_spaces(config.environment, simulators.observations, simulators.actions)
                spec_for(name).check_spaces(config, *spaces)
            except ConfigError as error:
                refusals[name] = error
        self._configs = {name: config for name, config in self._configs.items() if name not in refusals}
        if not self._configs:
            raise next(iter(refusals.values()))
        if refusals:
            self._limits.append(f"the spaces rule out {' and '.join(refusals)}")
