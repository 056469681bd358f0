"""`evaluate`: the returns of a run's policy, and of baselines, over whole episodes. It needs no MPI."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import gymnasium

from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.calls import Code, Codes, baseline_name, call_from_python, one_policy, several
from gala_mpi.evaluation.episodes import LONGEST_EPISODE
from gala_mpi.evaluation.evaluator import Monitor
from gala_mpi.evaluation.options import RUN
from gala_mpi.evaluation.parameters import AUTO
from gala_mpi.evaluation.protocol import PlayOptions, prepare
from gala_mpi.evaluation.results import Evaluation, conclude, store_warnings
from gala_mpi.evaluation.runner import JobRunner
from gala_mpi.evaluation.trained import TrainedPolicy
from gala_mpi.runs.datasets.recording import check_unused
from gala_mpi.runs.run_folder import trained_config
from gala_mpi.warning_log import WarningLog

__all__ = ["Evaluation", "evaluate"]
log = logging.getLogger(__name__)


class _DecauseLimit(int):
    """The limit where the environment has none, as distinct from the same number from a caller."""


DEFAULT_LIMIT = _DecauseLimit(LONGEST_EPISODE)


def evaluate(
    run: str | os.PathLike[str] | TrainedPolicy | Callable[..., Any] | None = None,
    env: Code | gymnasium.Env[Any, Any] | None = None,
    *,
    policy: str | int = AUTO,
    baseline: Any = (),
    episodes: int = PlayOptions.episodes,
    greedy: bool = PlayOptions.greedy,
    seed: int = PlayOptions.seed,
    network: Code | None = None,
    base_controller: Code | None = None,
    env_kwargs: Mapping[str, Any] | None = None,
    wrapper: Codes = (),
    import_: str | Sequence[str] = (),
    env_command: str | None = None,
    action_masks: bool | None = None,
    log_info: str | Sequence[str] = (),
    max_episode_steps: int | None = DEFAULT_LIMIT,
    simulators: int | None = None,
    noop_max: int | None = None,
    sticky_actions: float | None = None,
    record_transitions: str | os.PathLike[str] | None = None,
    condition: str | Sequence[str] = (),
) -> Evaluation:
    """Run the episodes that `gala-mpi eval` runs. It needs no MPI, and runs no code but what is passed here.

    Args:
        run: The run's folder, a policy from `load_policy`, or a controller: a function from an observation to an
            action, or a class or callable object with state. Without any, the first baseline takes its place.
        env: A Gymnasium id, "module:name", a factory, or a Gymnasium environment, which is used as it is and
            stays open. By default the run's id. Only the first three give each baseline new instances.
        policy: As for `load_policy`.
        baseline: One, or a list of them, to compare with on the same episodes: "random", "zero", a constant action as
            a number or an array, a controller, or its name as "module:name". A run keeps the result for its report.
        episodes: The number of episodes. An OpenFOAM case uses each of its snapshots only once.
        greedy: Take the most likely actions, as an exported policy does. False samples them, as in training.
        seed: The same seed gives the same episodes.
        network: As for `load_policy`.
        base_controller: The controller that the policy corrects, if it was trained with one. Give it as a `baseline`
            too, to see what the correction gains.
        env_kwargs: Arguments for the environment, over the run's. Another environment inherits none.
        wrapper: The run's wrappers in their order, as callables or "module:callable". More may be added.
        import_: Modules to import first.
        env_command: The command that starts an external solver.
        action_masks: Without a run: have the random baseline choose only allowed actions. By default it does if the
            first reset offers a mask.
        log_info: Info keys to report, beside the run's and `is_success`.
        max_episode_steps: Steps after which an episode is truncated, and counts with its return so far. The
            default gives way to a longer limit of the run or of its environment.
        simulators: Instances that run side by side: at most 8, and by default no more than in training.
        noop_max: Atari: replaces the run's setting.
        sticky_actions: Atari: replaces the run's setting.
        record_transitions: A new folder that gets every transition.
        condition: The one operating condition to evaluate: its name, or texts "NAME:key=value". By default the first of
            training.

    Raises:
        UsageError: As for `load_policy`, the environment cannot be made, or a controller fails. What the
            environment raises in a step is passed on.
    """
    loaded = None
    if isinstance(run, TrainedPolicy):
        if policy != AUTO or network is not None or base_controller is not None:
            cause = "a loaded policy takes no policy=, network= or base_controller="
            raise ConfigError.because("policy", f"{cause}; pass the run's folder")
        run, loaded, network, base_controller = run._source
    baselines = several(baseline)
    if len(baselines) > 1 and all(isinstance(one, Real) for one in baselines):
        hint = "give one action as a NumPy array, or several constants as strings"
        raise ConfigError.because("baseline", f"a list of numbers is ambiguous; {hint}")
    if callable(run):
        baselines = (run, *baselines)
        run = None
    with (
        call_from_python(
            run,
            env=env,
            env_kwargs=env_kwargs,
            wrapper=wrapper,
            import_=import_,
            network=network,
            base_controller=base_controller,
            needs_run=False,
        ) as run_options,
        WarningLog() as warning_log,
    ):
        options = PlayOptions(
            **run_options,
            policy=one_policy(policy),
            baseline=tuple(map(baseline_name, baselines)),
            episodes=episodes,
            greedy=greedy,
            seed=seed,
            env_command=env_command,
            action_masks=action_masks,
            log_info=several(log_info),
            max_episode_steps=None if max_episode_steps is DEFAULT_LIMIT else max_episode_steps,
            simulators=simulators,
            noop_max=noop_max,
            sticky_actions=sticky_actions,
            record_transitions=None if record_transitions is None else Path(record_transitions),
            condition=several(condition),
        )
        check_unused(options.record_transitions)
        borrowed = isinstance(env, gymnasium.Env)
        job = prepare(options, keywords=True, environment=not borrowed, loaded=loaded)
        if options.condition and (borrowed or len(job.conditions) > 1):
            raise ConfigError.because("condition", "name one in each call, and give env as an id or a factory")
        bare = options.run if borrowed and not wrapper else None
        if bare and (trained := trained_config(bare, RUN).environment.wrapper):
            log.warning("env is used as it is; make sure that it has the run's wrappers: %s", ", ".join(trained))

        with contextlib.closing(JobRunner(job, Monitor(), borrowed=borrowed)) as runner:
            episodes_by_controller = runner.run_plain()
        if not runner.is_recorded:
            raise ConfigError.because("record_transitions", "some could not be written; free disk space")
        results = conclude(job, [episodes_by_controller], borrowed=borrowed)
        store_warnings(job, warning_log.texts)
        return results[0]
