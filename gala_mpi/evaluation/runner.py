"""One rank's part of a job of `eval` or `evaluate`: its simulators and controllers, and the plain case."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from gala_mpi.base.errors import ConfigError
from gala_mpi.base.extensions import load_part
from gala_mpi.base.user_code import kind_and_text
from gala_mpi.envs.baselines import RANDOM, BatchController, make_baseline
from gala_mpi.envs.making import MakeEnv, make_one
from gala_mpi.envs.wiring import find_wiring
from gala_mpi.evaluation.episodes import laid_out, longest_episode, with_more_simulators
from gala_mpi.evaluation.evaluator import Case, CaseResult, Evaluator, Monitor, Observer
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.evaluation.job import Job
from gala_mpi.evaluation.policy import as_trained, make_again, place_simulators
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.runs.json_files import compare_signals
from gala_mpi.settings import EnvironmentConfig

log = logging.getLogger(__name__)


class JobRunner:
    """Makes a rank's simulators and controllers for a job. `close` frees them. Raises UsageError.

    Args:
        job: What is to be evaluated.
        monitor: Follows the evaluation.
        rank: This rank's number.
        ranks: The number of ranks, which share the episodes and the cores.
        rendered: Whether the first simulator must give pictures.
        borrowed: Whether the environment is the caller's single instance, which stays in this process.
        has_further_cases: Whether other cases follow the plain one.
        make: Makes a simulator together with the ranks that share it. All controllers then use that one.

    Attributes:
        evaluator: Runs the plain case, and any others.
        plain: The plain case: the first condition, undisturbed.
        controllers: The job's policies, and then its baselines.
        is_recorded: Whether all transitions that were asked for have been stored.
    """

    def __init__(
        self,
        job: Job,
        monitor: Monitor,
        *,
        rank: int = 0,
        ranks: int = 1,
        rendered: bool = False,
        borrowed: bool = False,
        has_further_cases: bool = False,
        make: MakeEnv | None = None,
    ) -> None:
        self._job = job
        self._rank = rank
        self._ranks = ranks
        self._compares = len(job.controller_names) > 1 or has_further_cases
        self.is_recorded = True
        options = job.options
        episodes = job.count_episodes(job.config.environment)
        inherited = laid_out(job.config.environment, episodes, options.simulators)
        if borrowed:
            inherited = replace(inherited, simulators=1, workers=0, max_env_restarts=0)
        is_fixed = borrowed or make is not None or options.simulators is not None or ranks > 1
        environment = inherited if is_fixed else with_more_simulators(inherited, episodes)

        def make_simulators(environment: EnvironmentConfig) -> FreshSimulators:
            site = place_simulators(options.run, job.config, options.seed, rank * environment.simulators)
            is_single = (options.simulators or max(job.config.environment.simulators, environment.simulators)) == 1
            return FreshSimulators(
                environment,
                len(os.sched_getaffinity(0)) if ranks == 1 else 1,
                make or make_one,
                # On every rank, constructors get the random numbers that they got on rank 0 in training.
                stream=(job.config.run.seed, 0),
                site=replace(site, trained_run=options.run),
                rendered=rendered,
                kept=borrowed or make is not None,
                find_masks=options.run is None and RANDOM in options.baseline,
                # A model that is used one at a time may allow no second instance in its process.
                own_process=self._compares and is_single,
            )

        with monitor.around_start(), contextlib.ExitStack() as on_error:
            try:
                simulators = make_simulators(environment)
            except ConfigError:
                # Training has shown only that a process can hold its own number.
                if environment == inherited:
                    raise
                environment = inherited
                simulators = make_simulators(environment)
            on_error.callback(simulators.close)
            self.evaluator = Evaluator(simulators, options.seed, monitor, greedy=options.greedy, is_untried=True)
            max_steps = options.max_episode_steps or longest_episode(environment, simulators.current)
            self.plain = Case(environment, episodes, max_steps=max_steps)
            self.controllers = self._make_controllers()
            on_error.pop_all()

    def run_plain(self, observers: Sequence[Observer] = ()) -> CaseResult:
        """Run this rank's part of the plain case, and record its transitions if the options say so.

        Each controller's first episode keeps its trajectory, and the `observers` follow the first controller.
        Raises what `Evaluator.evaluate` raises.
        """
        simulators = self.evaluator.simulators
        folder = self._job.options.record_transitions
        file = None
        if folder:
            file = load_part("transitions").record_evaluation(self._job.config, simulators.current, folder, self._rank)
        case = replace(self.plain, records=True)
        try:
            (result,) = self.evaluator.evaluate(
                self.controllers, [case], rank=self._rank, ranks=self._ranks, observers=observers
            ).values()
        finally:
            simulators.current.transcriber = None
            self.is_recorded = file is None or file.close()
        if self._rank == 0 and self._compares:
            self.evaluator.check_replay()
        return result

    def close(self) -> None:
        """Free the simulators, unless that is done."""
        self.evaluator.close()

    def _make_controllers(self) -> list[Policy | BatchController]:
        """Give the simulators the run's layout, but no reset, and make the controllers for them."""
        job = self._job
        run = job.options.run
        environment = job.config.environment
        simulators = self.evaluator.simulators.current
        # One thread sums in a fixed order, which keeps episodes reproducible.
        torch.set_num_threads(1)
        warn = log.debug if self._rank else log.warning
        for warning in as_trained(simulators, job.config, job.layout):
            warn("%s", warning)
        for warning in compare_signals(simulators.chain.signals, run, "env") if run else ():
            warn("%s", warning)
        spaces = simulators.observations, simulators.actions
        wiring = find_wiring(environment, *spaces)
        if run and self._rank == 0:
            wiring.check_base_controller(run)

        policies = [make_again(job.config, *spaces, learned) for learned in job.policies]
        inputs = wiring.observations
        try:
            for policy in policies[:1]:
                row = np.clip(1, *inputs.bounds).astype(inputs.dtype).reshape(inputs.shape)
                policy(torch.from_numpy(np.repeat(row[None], simulators.count, 0)))
        except (ValueError, RuntimeError, IndexError) as error:
            cause = f"it fails on a batch of {simulators.count} ({kind_and_text(error)})"
            raise ConfigError.because("network", f"{cause}; change --episodes or --simulators") from error
        return [*policies, *(make_baseline(name, *spaces, simulators.count) for name in job.options.baseline)]
