"""`evaluate`: the returns of a run's policy, and of baselines, over whole episodes. Local, no MPI."""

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
from gala_mpi.evaluation.comparison import store_comparison, store_warnings
from gala_mpi.evaluation.episodes import LONGEST_EPISODE
from gala_mpi.evaluation.evaluator import Monitor
from gala_mpi.evaluation.options import RUN
from gala_mpi.evaluation.parameters import AUTO
from gala_mpi.evaluation.players import make_players, open_evaluator
from gala_mpi.evaluation.protocol import Job, PlayOptions, prepare
from gala_mpi.evaluation.results import Evaluation, caveats, summarise
from gala_mpi.evaluation.trained import TrainedPolicy
from gala_mpi.runs.datasets.recording import check_unused, record_evaluation
from gala_mpi.runs.run_folder import trained_config
from gala_mpi.warning_log import WarningLog

__all__ = ["Evaluation", "evaluate"]
log = logging.getLogger(__name__)


class _DefaultLimit(int):
    """The limit where the environment has none, as distinct from the same number from a caller."""


DEFAULT_LIMIT = _DefaultLimit(LONGEST_EPISODE)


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
    """Play the episodes that `gala-mpi eval` plays. Local; needs no MPI, and runs no code but what is passed here.

    Args:
        run: The run's folder, a policy from `load_policy`, or a controller: a function from an observation to an
            action, or a class or callable object with state. Without any, the first baseline takes its place.
        env: A Gymnasium id, "module:name", a factory, or a Gymnasium environment, which is played as it is and
            stays open. By default the run's id. Only the first three give each baseline new instances.
        policy: As for `load_policy`.
        baseline: One, or a list of them, to compare with on the same episodes: "random", "zero", a constant action as
            a number or an array, a controller, or its name as "module:name". A run keeps the result for its report.
        episodes: The number of episodes. An OpenFOAM case plays each of its snapshots only once.
        greedy: Take the most likely actions, as an exported policy does. False samples them, as in training.
        seed: The same seed gives the same episodes.
        network: As for `load_policy`.
        base_controller: Likewise. Give it as a `baseline` too, to see what the correction gains.
        env_kwargs: Arguments for the environment, over the run's. Another environment inherits none.
        wrapper: The run's wrappers in their order, as callables or "module:callable". More may be added.
        import_: Modules to import first.
        env_command: The command that starts an external solver.
        action_masks: Without a run: have the random baseline choose only allowed actions. By default it does if the
            first reset offers a mask.
        log_info: Info keys to report, beside the run's and `is_success`.
        max_episode_steps: Steps after which an episode is truncated, and counts with its return so far. The
            default gives way to a longer limit of the run or of its environment.
        simulators: Instances that play side by side: at most 8, and by default no more than in training.
        noop_max: Atari: replaces the run's setting.
        sticky_actions: Likewise.
        record_transitions: A new folder that gets every transition.
        condition: The one operating condition to play: its name, or texts "NAME:key=value". By default the first of
            training.

    Raises:
        UsageError: As for `load_policy`, the environment cannot be made, or a controller fails. What the
            environment raises in a step is passed on.
    """
    loaded, max_episode_steps = None, None if max_episode_steps is DEFAULT_LIMIT else max_episode_steps
    if isinstance(run, TrainedPolicy):
        if policy != AUTO or network is not None or base_controller is not None:
            fault = "a loaded policy takes no policy=, network= or base_controller="
            raise ConfigError.because("policy", f"{fault}; pass the run's folder")
        run, loaded, network, base_controller = run._source
    baselines = several(baseline)
    if len(baselines) > 1 and all(isinstance(one, Real) for one in baselines):
        remedy = "give one action as a NumPy array, or several constants as strings"
        raise ConfigError.because("baseline", f"a list of numbers is ambiguous; {remedy}")
    if callable(run):
        run, baselines = None, (run, *baselines)
    with (
        call_from_python(run, env, env_kwargs, wrapper, import_, network, base_controller, needs_run=False) as given,
        WarningLog() as warning_log,
    ):
        given |= {"baseline": tuple(map(baseline_name, baselines)), "action_masks": action_masks}
        given |= {"episodes": episodes, "greedy": greedy, "seed": seed, "max_episode_steps": max_episode_steps}
        given |= {"simulators": simulators, "noop_max": noop_max, "sticky_actions": sticky_actions}
        given |= {"record_transitions": None if record_transitions is None else Path(record_transitions)}
        given |= {"condition": several(condition)}
        options = PlayOptions(policy=one_policy(policy), env_command=env_command, log_info=several(log_info), **given)
        check_unused(options.record_transitions)
        borrowed = isinstance(env, gymnasium.Env)
        job = prepare(options, keywords=True, environment=not borrowed, loaded=loaded)
        if options.condition and (borrowed or len(job.conditions) > 1):
            raise ConfigError.because("condition", "name one in each call, and give env as an id or a factory")
        bare = options.run if borrowed and not wrapper else None
        if bare and (trained := trained_config(bare, RUN).environment.wrapper):
            log.warning("env is played as it is; make sure that it has the run's wrappers: %s", ", ".join(trained))
        return _evaluate(job, warning_log, borrowed=borrowed)


def _evaluate(job: Job, warning_log: WarningLog, *, borrowed: bool) -> Evaluation:
    """Play the job's plain case. A `borrowed` environment is a single one, in this process."""
    folder = job.options.record_transitions
    evaluator, case = open_evaluator(job, Monitor(), borrowed=borrowed)
    with contextlib.closing(evaluator), contextlib.ExitStack() as files:
        controllers = make_players(job, evaluator.simulators.current, log.warning)
        if folder:
            file = record_evaluation(job.config, evaluator.simulators.current, folder, 0)
            files.callback(file.close)
        (played,) = evaluator.evaluate(controllers, [case]).values()
        if len(controllers) > 1:
            evaluator.check_replay()
    if folder and not file.close():
        raise ConfigError.because("record_transitions", "some could not be written; free disk space")
    results = summarise(job, [played])
    for warning in (text for one in results for text in caveats(job, one)):
        log.warning("%s", warning)
    store_comparison(job, results, borrowed=borrowed)
    store_warnings(job, warning_log.texts)
    return results[0]
