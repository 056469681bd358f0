"""`evaluate`: the returns of a run's policy over whole episodes. Local, no MPI."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import gymnasium
import torch

from gala_mpi.datasets.recording import check_unused, record_evaluation
from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.tasks import make_simulators, refused
from gala_mpi.errors import ConfigError
from gala_mpi.inference.calls import Code, Codes, call_from_python, one_policy, several
from gala_mpi.inference.games import LONGEST_EPISODE, Rules, blocks, laid_out, longest_episode, play
from gala_mpi.inference.options import RUN
from gala_mpi.inference.parameters import AUTO
from gala_mpi.inference.policy import as_trained, make_again, site_of
from gala_mpi.inference.protocol import Job, PlayOptions, prepare
from gala_mpi.inference.results import Evaluation, caveats, summarise
from gala_mpi.inference.trained import TrainedPolicy
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.storage.run_folder import trained_config
from gala_mpi.user_code import kind_and_text

__all__ = ["Evaluation", "evaluate", "make_policies"]
log = logging.getLogger(__name__)


class _DefaultLimit(int):
    """The limit where the environment has none, as distinct from the same number from a caller."""


DEFAULT_LIMIT = _DefaultLimit(LONGEST_EPISODE)


def evaluate(
    run: str | os.PathLike[str] | TrainedPolicy,
    env: Code | gymnasium.Env[Any, Any] | None = None,
    *,
    policy: str | int = AUTO,
    episodes: int = PlayOptions.episodes,
    greedy: bool = False,
    seed: int = PlayOptions.seed,
    network: Code | None = None,
    env_kwargs: Mapping[str, Any] | None = None,
    wrapper: Codes = (),
    import_: str | Sequence[str] = (),
    env_command: str | None = None,
    log_info: str | Sequence[str] = (),
    max_episode_steps: int | None = DEFAULT_LIMIT,
    simulators: int | None = None,
    noop_max: int | None = None,
    sticky_actions: float | None = None,
    record_transitions: str | os.PathLike[str] | None = None,
) -> Evaluation:
    """Play the episodes that `gala-mpi eval` plays. Local; needs no MPI, and runs no code but what is passed here.

    Args:
        run: The run's folder, or a policy from `load_policy`.
        env: A Gymnasium id, "module:name", a factory, or a Gymnasium environment, which is played as it is and
            stays open. By default the run's id.
        policy: As for `load_policy`.
        episodes: The number of episodes.
        greedy: Take the most likely actions instead of sampling.
        seed: The same seed gives the same episodes.
        network: As for `load_policy`.
        env_kwargs: Arguments for the environment, over the run's. Another environment inherits none.
        wrapper: The run's wrappers in their order, as callables or "module:callable". More may be added.
        import_: Modules to import first.
        env_command: The command that starts an external solver.
        log_info: Info keys to report, beside the run's and `is_success`.
        max_episode_steps: Steps after which an episode is truncated, and counts with its return so far. The
            default gives way to a longer limit of the run or of its environment.
        simulators: Instances that play side by side: at most 8, and by default no more than in training.
        noop_max: Atari: replaces the run's setting.
        sticky_actions: Likewise.
        record_transitions: A new folder that gets every transition.

    Raises:
        UsageError: As for `load_policy`, or the environment cannot be made. What it raises in a step is passed on.
    """
    loaded, max_episode_steps = None, None if max_episode_steps is DEFAULT_LIMIT else max_episode_steps
    if isinstance(run, TrainedPolicy):
        if policy != AUTO or network is not None:
            raise ConfigError.because("policy", "a loaded policy takes no policy= or network=; pass the run's folder")
        run, loaded, network = run._source
    with call_from_python(run, env, env_kwargs, wrapper, import_, network) as given:
        given |= {"episodes": episodes, "greedy": greedy, "seed": seed, "max_episode_steps": max_episode_steps}
        given |= {"simulators": simulators, "noop_max": noop_max, "sticky_actions": sticky_actions}
        given |= {"record_transitions": None if record_transitions is None else Path(record_transitions)}
        options = PlayOptions(policy=one_policy(policy), env_command=env_command, log_info=several(log_info), **given)
        check_unused(options.record_transitions)
        borrowed = isinstance(env, gymnasium.Env)
        job = prepare(options, keywords=True, environment=not borrowed, loaded=loaded)
        if borrowed and not wrapper and (trained := trained_config(options.run, RUN).environment.wrapper):
            log.warning("env is played as it is; make sure that it has the run's wrappers: %s", ", ".join(trained))
        return _play(job, borrowed=borrowed)


def _play(job: Job, *, borrowed: bool) -> Evaluation:
    """All episodes of the job's one policy. A `borrowed` environment is a single one, in this process."""
    options, config, games = job.options, job.config, []
    played = laid_out(config.environment, options.episodes, options.simulators)
    if borrowed:
        played = replace(played, simulators=1, workers=0, max_env_restarts=0)
    threads = len(os.sched_getaffinity(0))
    simulators = make_simulators(
        played, threads, stream=(config.run.seed, 0), site=site_of(options.run, config, options.seed)
    )
    with contextlib.closing(simulators), contextlib.ExitStack() as files:
        rules = Rules(options.seed, options.greedy, options.max_episode_steps or longest_episode(played, simulators))
        (policy,) = make_policies(job, simulators, log.warning)
        if options.record_transitions:
            file = record_evaluation(config, simulators, options.record_transitions, 0)
            files.callback(file.close)
        for block, count in enumerate(blocks(options.episodes)):
            games += play(policy, simulators, rules, block, count)
    if options.record_transitions and not file.close():
        raise ConfigError.because("record_transitions", "some could not be written; free disk space")
    found = summarise(job.policies[0], games, options.seed)
    for warning in caveats(job, found):
        log.warning("%s", warning)
    return found


def make_policies(job: Job, simulators: Simulators, warn: Callable[[str], None]) -> list[Policy]:
    """The job's policies for new simulators, which get the run's layout and are reset. Raises UsageError."""
    # Sums in a fixed order: with more threads an episode could go another way.
    torch.set_num_threads(1)
    for warning in as_trained(simulators, job.config, job.layout):
        warn(warning)
    with refused(job.config.environment.env):
        first = simulators.reset(0)
    policies = [make_again(job.config, simulators.observations, simulators.actions, one) for one in job.policies]
    try:
        policies[0](torch.from_numpy(first))
    except (ValueError, RuntimeError, IndexError) as error:
        reason = f"it fails on a batch of {len(first)} ({kind_and_text(error)}); change --episodes or --simulators"
        raise ConfigError.because("network", reason) from error
    return policies
