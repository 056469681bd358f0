"""What comes of the episodes: a table, JSON, and a row for each episode. Local."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.episode_means import coverage
from gala_mpi.evaluation.actuation import NEAR_BOUND
from gala_mpi.evaluation.baseline_names import label
from gala_mpi.evaluation.episodes import PlayedEpisode
from gala_mpi.evaluation.estimates import Estimate
from gala_mpi.evaluation.protocol import Job
from gala_mpi.evaluation.results import Evaluation
from gala_mpi.runs.comparisons import UNDECIDED
from gala_mpi.runs.condition_tests import ConditionTest
from gala_mpi.runs.spreadsheets import as_cell
from gala_mpi.runs.stress_tests import StressTest, listed
from gala_mpi.settings.action_changes import changes_in_words
from gala_mpi.units import count_of

COLUMNS = ("policy", "game", "return", "length", "cut")
MOST_ACTUATORS = 8


def protocol(job: Job) -> dict[str, Any]:
    """How the episodes were played."""
    options, environment = job.options, job.config.environment
    found: dict[str, Any] = {
        "actions": "greedy" if options.greedy else "sampled",
        "seed": options.seed,
        "max_episode_steps": options.max_episode_steps,
    }
    if not job.policies:
        del found["actions"]
    # What makes another environment of it. The values of its arguments may be secret.
    if environment.env_kwargs:
        found["env_kwargs"] = list(environment.keywords)
    if environment.wrapper:
        found["wrapper"] = list(environment.wrapper)
    if len(job.conditions) > 1 or environment.condition:
        found["condition"] = [text.partition("=")[0] for text in job.conditions[0].texts]
    if environment.env_command:
        found["env_command"] = environment.env_command
    if environment.base_controller:
        found["base_controller"] = environment.base_controller
    if environment.max_action_change:
        found["max_action_change"] = changes_in_words(environment.max_action_change)
    if environment.action_masks:
        found["action_masks"] = True
    return found | kind_of(environment).rules()


def as_csv(found: Sequence[Evaluation]) -> str:
    """A row for each episode."""
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    keys = _info_keys(found)
    # The prefix keeps a key apart from the other columns, and from a spreadsheet's formulas.
    rows.writerow([*COLUMNS, *(as_cell(f"info/{key}") for key in keys)])
    for one in found:
        for episode in one.episodes:
            values = map(episode.values.get, keys)
            totals = episode.number, episode.episode_return, episode.length, int(episode.cut)
            rows.writerow([as_cell(one.policy), *totals, *values])
    return text.getvalue()


def as_json(
    job: Job,
    found: Sequence[Evaluation],
    condition_test: ConditionTest | None = None,
    stress_test: StressTest | None = None,
) -> str:
    """The summary, without the single episodes."""
    players = [
        {
            "policy": one.policy,
            "update": one.update,
            "episodes": len(one.episodes),
            "cut": sum(episode.cut for episode in one.episodes),
            "distinct_episodes": one.distinct_episodes,
            "failures": one.failures,
            "crashes": one.crashes,
            "deterministic": one.deterministic,
            **{name: asdict(value) for name, value in one.estimates.items()},
            **({"info": one.info, "info_episodes": one.info_episodes} if one.info else {}),
            **({"actuators": list(map(asdict, one.actuators))} if one.actuators else {}),
        }
        for one in found
    ]
    run, count = job.options.run and str(job.options.run), len(job.policies)
    about = {"run": run, "env": job.config.environment.env, "protocol": protocol(job), "policies": players[:count]}
    if job.options.baseline:
        about["baselines"] = players[count:]
        about["differences"] = [
            {
                "policy": one.policy,
                "baseline": label(name),
                **asdict(one.differences[name]),
                "outcome": one.outcomes[name],
                "deterministic": one.deterministic and baseline.deterministic,
            }
            for one in found
            for name, baseline in one.baselines.items()
        ]
    if condition_test:
        about["conditions"] = {
            "players": condition_test.players,
            "conditions": list(map(asdict, condition_test.conditions)),
            "worst": condition_test.worst.label if condition_test.worst else None,
        }
    if stress_test:
        about["stress"] = {"players": stress_test.players, "conditions": list(map(asdict, stress_test.conditions))}
    return json.dumps(about, indent=1)


def _verdict(one: Evaluation, name: str) -> str:
    """The outcome against the baseline of this name, with what decides it besides the interval."""
    baseline = one.baselines[name]
    notes = []
    if one.failures != baseline.failures:
        notes.append(f"{count_of(one.failures, 'failure')} against {baseline.failures:,}")
    if one.deterministic and baseline.deterministic:
        notes.append("deterministic")
    return f"{one.outcomes[name]} ({'; '.join(notes)})" if notes else one.outcomes[name]


def _on_crashes(found: Sequence[Evaluation]) -> Iterator[str]:
    if counts := [f"{count_of(one.crashes, 'time')} under {one.policy}" for one in found if one.crashes]:
        yield (
            f"The simulator crashed {listed(counts)}. Each such episode was repeated. "
            "One that crashed again counts as a failure, with the return of another start."
        )


def _on_repetitions(found: Sequence[Evaluation], compares: bool) -> Iterator[str]:
    episodes = len(found[0].episodes)
    if few := [f"{one.distinct_episodes:,} of {one.policy}" for one in found if 1 < one.distinct_episodes < episodes]:
        yield f"Episodes that repeat each other count once for an interval. The distinct ones are {listed(few)}."
    if repeating := [one.policy for one in found if one.deterministic]:
        yield (
            f"The simulator is deterministic, or ignores the seed of reset: all episodes of "
            f"{' and of '.join(repeating)} are the same, so they show just one situation."
        )
    elif compares and episodes == 1:
        yield "One episode gives no interval. If the simulator is deterministic, --episodes 2 shows that and decides."


def _on_actuators(found: Sequence[Evaluation]) -> list[str]:
    """A row for each actuator and player; none for discrete actions."""
    by_actuator = list(zip(*(one.actuators for one in found), strict=True))
    rows = [
        [use.name, one.policy, _number(use.travel), _number(use.largest_change), f"{100 * use.at_bound:.0f} %"]
        for uses in by_actuator[:MOST_ACTUATORS]
        for one, use in zip(found, uses, strict=True)
    ]
    if len(by_actuator) > MOST_ACTUATORS:
        rows.append([f"{len(by_actuator) - MOST_ACTUATORS:,} more", "see --json", "", "", ""])
    at_bound = f"steps within {100 * NEAR_BOUND:g} % of a bound"
    return _table([["actuator", "moved by", "travel per episode", "largest change", at_bound], *rows]) if rows else []


def as_text(job: Job, found: Sequence[Evaluation], shown: PlayedEpisode | None, video: Path | None) -> str:
    """The table, with the protocol above it and the comparison with baselines below."""
    # A limit that has ended no episode is told with none; below, with those that it has.
    told = {name: value for name, value in protocol(job).items() if name != "max_episode_steps"}
    rules = ", ".join(f"{name.replace('_', ' ')} {_words(value)}" for name, value in told.items())
    cut = sum(episode.cut for one in found for episode in one.episodes)
    played = _episodes(len(found[0].episodes), "" if cut else "whole ")
    lines = [f"{job.config.environment.env}: {played}, unclipped returns; {rules}", ""]
    rows = [["policy", *(name.replace("_", " ") for name in found[0].estimates), "longest episode", "update"]]
    keys = _info_keys(found)
    rows[0] += [f"mean {key}" for key in keys]
    for one in found:
        longest = max(episode.length for episode in one.episodes)
        update = "-" if one.update is None else f"{one.update:,}"
        rows.append([one.policy, *map(_with_interval, one.estimates.values()), f"{longest:,}", update])
        info, given = one.info, one.info_episodes
        rows[-1] += [
            _number(info[key]) + coverage(given[key], len(one.episodes)) if key in info else "-" for key in keys
        ]
    lines += _table(rows)
    gains = [
        [one.policy, label(name), _with_interval(gain), _verdict(one, name)]
        for one in found
        for name, gain in one.differences.items()
    ]
    if gains:
        lines += _table([["policy", "compared with", "difference of means", "outcome"], *gains])
    lines += _on_actuators(found)
    if len(found[0].episodes) > 1:
        paired = "; of a difference, Student's t over pairs with the same seed" if gains else ""
        lines.append(f"In brackets: 95 % confidence interval, by bootstrap over episodes{paired}.")
    lines += [f"The run's policy is {one.name}, because {one.reason}." for one in job.policies if one.reason]
    if len(found[0].episodes) < job.options.episodes:
        lines.append(f"The plant has {count_of(len(found[0].episodes), 'start')}, and each is played once.")
    lines += _on_repetitions(found, bool(gains))
    lines += _on_crashes(found)
    if cut:
        limit = job.options.max_episode_steps
        lines.append(f"The limit of {limit:,} steps truncated {_episodes(cut)}; the return so far counts.")
    if shown is not None:
        where = f" in {video}" if video is not None else ""
        lines.append(f"Shown{where}: an episode of {shown.length:,} steps with a return of {shown.episode_return:,g}.")
    return "\n".join(lines)


def tests_as_text(condition_test: ConditionTest | None, stress_test: StressTest | None) -> str:
    """The tables of mean returns, each with its conclusions."""
    lines = []
    if condition_test:
        lines += ["", "Mean returns in each operating condition:", "", *_returns_table(condition_test)]
        lines += [*condition_test.failures(), condition_test.worst_line(), *condition_test.first_defeats()]
    if stress_test:
        lines += ["", "Mean returns under stress:", "", *_returns_table(stress_test), *_on_stress(stress_test)]
    return "\n".join(lines)


def _returns_table(test: StressTest) -> list[str]:
    rows = [[test.subject, *test.players, f"{test.players[0]} is" if test.conditions[0].outcomes else ""]]
    for row in test.conditions:
        returns = [_number(value) for value in row.returns] or ["-"] * len(test.players)
        rows.append([test.title(row), *returns, test.verdict(row)])
    return _table(rows)


def _on_stress(test: StressTest) -> list[str]:
    """Where the first player fails, or falls behind a baseline."""
    if not test.conditions[0].outcomes:
        ending = ["Add --baseline to see where the policy falls behind your own controller."]
    else:
        ending = test.first_defeats()
        if any(UNDECIDED in condition.outcomes for condition in test.conditions):
            ending.append("Where it is undecided, it may be behind: raise --episodes.")
        if not ending and not test.failures():
            ending = ["Under no disturbance does it fall behind a baseline."]
    return [*test.notes(), *test.failures(), *ending]


def _table(rows: list[list[str]]) -> list[str]:
    """Its lines, and an empty one."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [*("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows), ""]


def _info_keys(found: Sequence[Evaluation]) -> list[str]:
    return sorted({key for one in found for key in one.info})


def _words(value: object) -> str:
    return " ".join(value) if isinstance(value, list) else str(value)


def _episodes(count: int, kind: str = "") -> str:
    return f"{count:,} {kind}episode{'s' if count != 1 else ''}"


def _with_interval(one: Estimate) -> str:
    if one.low is None or one.high is None:
        return _number(one.value)
    return f"{_number(one.value)} ({_number(one.low)} to {_number(one.high)})"


def _number(value: float) -> str:
    """Three digits at least, as `units.rounded`, but with trailing zeros: these stand in columns."""
    return f"{value:,.1f}" if abs(value) >= 10 else f"{value:#.3g}"
