"""Keeps an evaluation's comparison with baselines in the run's folder, for the report. Local."""

from __future__ import annotations

import logging
import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from gala_mpi.errors import UsageError
from gala_mpi.evaluation.eval_warnings import EVAL_WARNINGS_FILE, add_eval_warnings
from gala_mpi.evaluation.options import RUN
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation
from gala_mpi.files import first_line
from gala_mpi.runs.comparable import ATARI_TASK
from gala_mpi.runs.comparisons import COMPARISONS_FILE, Comparison, add_comparisons
from gala_mpi.runs.run_folder import run_id_of, trained_config
from gala_mpi.runs.stress_tests import StressTest, write_stress_test
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.user_code import is_nameless

log = logging.getLogger(__name__)


def store_comparison(job: Job, results: Sequence[Evaluation], *, borrowed: bool = False) -> None:
    """Store how the run's policies did against the baselines, if there are both. A failure is only a warning.

    `borrowed`: the caller made the environment, so nothing is known of its settings.
    """
    options = job.options
    if options.run is None or not results[0].baselines:
        return
    try:
        trained = trained_config(options.run, RUN).environment
        changes = "an environment object from Python" if borrowed else " ".join(_changes(job, trained, results))
        if not changes and (unknown := next(filter(is_nameless, (trained.env, *trained.wrapper)), None)):
            log.warning("%s is known only by that name; the report assumes that it is the one of training", unknown)
        comparisons = [
            Comparison(
                baseline=name,
                policy=one.policy,
                update=int(one.update),
                greedy=bool(options.greedy),
                episodes=len(one.episodes),
                seed=int(options.seed),
                policy_return=one.mean_return,
                baseline_return=baseline.mean_return,
                low=one.differences[name].low,
                high=one.differences[name].high,
                checkpoints=job.checkpoints,
                changes=changes or _unfair_starts(one, baseline),
                policy_failures=one.failures,
                baseline_failures=baseline.failures,
            )
            # If the file cannot hold all, it keeps the last ones.
            for one in reversed(results)
            if one.update is not None
            for name, baseline in one.baselines.items()
        ]
        add_comparisons(options.run, run_id_of(options.run, RUN), comparisons)
    except (OSError, ValueError, UsageError) as error:
        path = options.run / COMPARISONS_FILE
        log.warning("%s cannot be written (%s), so the report will lack this comparison", path, first_line(error))


def store_stress_test(job: Job, plain: Sequence[Evaluation], test: StressTest) -> None:
    """Store a test of the players whose `plain` episodes are given. A failure is only a warning."""
    run = job.options.run
    if run is None:
        return
    try:
        changes = " ".join(_changes(job, trained_config(run, RUN).environment, plain))
        test = replace(test, checkpoints=job.checkpoints, changes=changes)
        write_stress_test(run, run_id_of(run, RUN), test)
    except (OSError, ValueError, UsageError) as error:
        log.warning("%s cannot be written (%s), so the report will lack this test", run / test.file, first_line(error))


def store_warnings(job: Job, warnings: Sequence[str]) -> None:
    """Store an evaluation's warnings for the run's report, if there are both. A failure is only a warning."""
    run = job.options.run
    if run is None or not warnings:
        return
    try:
        add_eval_warnings(run, job.checkpoints, [job.redact(text) for text in warnings])
    except (OSError, ValueError) as error:
        path = run / EVAL_WARNINGS_FILE
        log.warning("%s cannot be written (%s), so the report will lack these warnings", path, first_line(error))


def _unfair_starts(found: Evaluation, baseline: Evaluation) -> str:
    """Empty unless each played a few starts of its own, again and again. The interval allows for independent ones."""
    pairs = [
        pair for pair in zip(found.episodes, baseline.episodes, strict=True) if not any(one.crashes for one in pair)
    ]
    own = [first.start for first, _ in pairs]
    other = [second.start for _, second in pairs]
    return "other starts for the baseline, despite equal seeds" if own != other and len(set(own)) < len(own) else ""


def _changes(job: Job, trained: EnvironmentConfig, results: Sequence[Evaluation]) -> Iterator[str]:
    """The options by which the episodes were played otherwise than in training. Of arguments only the keys."""
    # It imports Gymnasium, which takes a while.
    from gala_mpi.envs.kinds.registry import kind_of

    played = job.config.environment
    kind = kind_of(played)
    # A task file's path has other spellings in other folders, so only its content counts.
    is_same_env = played.env == trained.env or (played.is_task_file and trained.is_task_file)
    if is_same_env and job.options.run and kind.changed_files(job.options.run):
        remark = " (changed since training)" if played.env == trained.env else ""
        yield f"--env {shlex.quote(played.env)}{remark}"
    for name in ATARI_TASK:
        if name == "env" and is_same_env:
            continue
        ours, theirs = (_meaning(config, name, kind.recording_keywords) for config in (played, trained))
        if name == "env_kwargs":
            changed = [key for key in ours | theirs if key not in ours or key not in theirs or ours[key] != theirs[key]]
            yield from (f"--env-kwargs {shlex.quote(key)}" for key in changed)
        elif ours != theirs and (value := getattr(played, name)) is not None:
            for one in value if isinstance(value, tuple) else [value]:
                yield f"--{name.replace('_', '-')} {shlex.quote(str(one))}"
    for text in job.options.condition:
        yield f"--condition {shlex.quote(text.partition('=')[0])}"
    if job.options.max_episode_steps and any(episode.cut for one in results for episode in one.episodes):
        yield f"--max-episode-steps {job.options.max_episode_steps}"


def _meaning(config: EnvironmentConfig, name: str, ignored_keywords: Sequence[str]) -> Any:
    """A setting's value, however it is spelled."""
    if name == "env_command" and config.env_command:
        program, *words = shlex.split(config.env_command)
        return os.path.realpath(program), words
    if name == "env_kwargs":
        return {key: value for key, value in config.keywords.items() if key not in ignored_keywords}
    return getattr(config, name)
