"""What comes of the games: a table, JSON, and a row for each game. Local."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from gala_mpi.commands.eval.options import Job
from gala_mpi.inference.estimates import Estimate, estimate
from gala_mpi.inference.games import Game
from gala_mpi.learning.envs.atari import is_atari
from gala_mpi.learning.envs.tasks import rules_of

COLUMNS = ("policy", "game", "return", "length", "cut")


@dataclass(frozen=True)
class Result:
    """The games of one policy, in order, and what they say of it."""

    policy: str
    update: int
    games: list[Game]
    estimates: dict[str, Estimate]


def results(job: Job, played: Sequence[tuple[int, Game]]) -> list[Result]:
    """Those of all policies, from games with the numbers of theirs."""
    found = []
    for number, learned in enumerate(job.policies):
        games = sorted((game for policy, game in played if policy == number), key=lambda game: game.number)
        estimates = estimate([game.episode_return for game in games], job.options.seed)
        found.append(Result(learned.name, learned.update, games, estimates))
    return found


def warnings(job: Job, found: Sequence[Result]) -> Iterator[str]:
    """What makes the results say less than they seem to."""
    for one in found:
        if one.update == 0:
            yield f"{one.policy}: the checkpoint is of update 0, so this policy is untrained"
        if job.options.greedy and (distinct := len({game.trace for game in one.games})) < len(one.games):
            sticky = ", or add --sticky-actions 0.25" if is_atari(job.config.environment.env) else ""
            yield (
                f"{one.policy}: episodes repeat: only {distinct:,} of {len(one.games):,} differ in actions or rewards, "
                f"so the intervals cover few situations; leave out --greedy{sticky}"
            )


def protocol(job: Job) -> dict[str, Any]:
    """How the games were played."""
    options, environment = job.options, job.config.environment
    found: dict[str, Any] = {
        "actions": "greedy" if options.greedy else "sampled",
        "seed": options.seed,
        "max_episode_steps": options.max_episode_steps,
    }
    # What makes another game of it.
    for name in ("env_kwargs", "wrapper"):
        if given := getattr(environment, name):
            found[name] = list(given)
    return found | rules_of(environment)


def as_csv(found: Sequence[Result]) -> str:
    """A row for each game."""
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    rows.writerow(COLUMNS)
    for one in found:
        rows.writerows((one.policy, game.number, game.episode_return, game.length, int(game.cut)) for game in one.games)
    return text.getvalue()


def as_json(job: Job, found: Sequence[Result]) -> str:
    """The summary, without the single games."""
    policies = [
        {
            "policy": one.policy,
            "update": one.update,
            "episodes": len(one.games),
            "cut": sum(game.cut for game in one.games),
            **{name: asdict(value) for name, value in one.estimates.items()},
        }
        for one in found
    ]
    about = {"run": str(job.options.run), "env": job.config.environment.env, "protocol": protocol(job)}
    return json.dumps({**about, "policies": policies}, indent=1)


def as_text(job: Job, found: Sequence[Result], shown: Game | None) -> str:
    """The table, with the protocol above it."""
    # A limit that has ended no game is told with none; below, with those that it has.
    told = {name: value for name, value in protocol(job).items() if name != "max_episode_steps"}
    rules = ", ".join(f"{name.replace('_', ' ')} {_words(value)}" for name, value in told.items())
    lines = [f"{job.config.environment.env}: {_games(job.options.episodes, 'whole ')}, unclipped returns; {rules}", ""]
    rows = [["policy", *(name.replace("_", " ") for name in found[0].estimates), "longest episode", "update"]]
    for one in found:
        longest = max(game.length for game in one.games)
        rows.append([one.policy, *map(_with_interval, one.estimates.values()), f"{longest:,}", f"{one.update:,}"])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines += ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    lines += (
        ["", "In brackets: 95 % confidence interval, by bootstrap over episodes."] if len(found[0].games) > 1 else [""]
    )
    if cut := sum(game.cut for one in found for game in one.games):
        lines.append(
            f"The limit of {job.options.max_episode_steps:,} steps truncated {_games(cut)}; the return so far counts."
        )
    if shown is not None:
        where = f" in {job.options.video}" if job.options.video is not None else ""
        lines.append(f"Shown{where}: an episode of {shown.length:,} steps with a return of {shown.episode_return:,g}.")
    return "\n".join(lines)


def _words(value: object) -> str:
    return " ".join(value) if isinstance(value, list) else str(value)


def _games(count: int, kind: str = "") -> str:
    return f"{count:,} {kind}episode{'s' if count != 1 else ''}"


def _with_interval(one: Estimate) -> str:
    if one.low is None or one.high is None:
        return _number(one.value)
    return f"{_number(one.value)} ({_number(one.low)} to {_number(one.high)})"


def _number(value: float) -> str:
    """Three digits at least: the returns of some tasks are fractions."""
    return f"{value:,.1f}" if abs(value) >= 10 else f"{value:#.3g}"
