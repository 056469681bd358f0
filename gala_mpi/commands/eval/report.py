"""What comes of the games: a table, JSON, and a row for each game. Local."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from gala_mpi.envs.tasks import rules_of
from gala_mpi.episode_means import coverage
from gala_mpi.inference.estimates import Estimate
from gala_mpi.inference.games import Game
from gala_mpi.inference.protocol import Job
from gala_mpi.inference.results import Evaluation

COLUMNS = ("policy", "game", "return", "length", "cut")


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
    if environment.action_masks:
        found["action_masks"] = True
    return found | rules_of(environment)


def as_csv(found: Sequence[Evaluation]) -> str:
    """A row for each game."""
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    keys = _info_keys(found)
    # The prefix keeps a key apart from the other columns, and from a spreadsheet's formulas.
    rows.writerow([*COLUMNS, *(f"info/{key}" for key in keys)])
    for one in found:
        for game in one.episodes:
            values = map(game.values.get, keys)
            rows.writerow([one.policy, game.number, game.episode_return, game.length, int(game.cut), *values])
    return text.getvalue()


def as_json(job: Job, found: Sequence[Evaluation]) -> str:
    """The summary, without the single games."""
    policies = [
        {
            "policy": one.policy,
            "update": one.update,
            "episodes": len(one.episodes),
            "cut": sum(game.cut for game in one.episodes),
            **{name: asdict(value) for name, value in one.estimates.items()},
            **({"info": one.info, "info_episodes": one.info_episodes} if one.info else {}),
        }
        for one in found
    ]
    about = {"run": str(job.options.run), "env": job.config.environment.env, "protocol": protocol(job)}
    return json.dumps({**about, "policies": policies}, indent=1)


def as_text(job: Job, found: Sequence[Evaluation], shown: Game | None, video: Path | None) -> str:
    """The table, with the protocol above it."""
    # A limit that has ended no game is told with none; below, with those that it has.
    told = {name: value for name, value in protocol(job).items() if name != "max_episode_steps"}
    rules = ", ".join(f"{name.replace('_', ' ')} {_words(value)}" for name, value in told.items())
    cut = sum(game.cut for one in found for game in one.episodes)
    played = _games(job.options.episodes, "" if cut else "whole ")
    lines = [f"{job.config.environment.env}: {played}, unclipped returns; {rules}", ""]
    rows = [["policy", *(name.replace("_", " ") for name in found[0].estimates), "longest episode", "update"]]
    keys = _info_keys(found)
    rows[0] += [f"mean {key}" for key in keys]
    for one in found:
        longest = max(game.length for game in one.episodes)
        rows.append([one.policy, *map(_with_interval, one.estimates.values()), f"{longest:,}", f"{one.update:,}"])
        info, given = one.info, one.info_episodes
        rows[-1] += [
            _number(info[key]) + coverage(given[key], len(one.episodes)) if key in info else "-" for key in keys
        ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines += ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    lines += (
        ["", "In brackets: 95 % confidence interval, by bootstrap over episodes."]
        if len(found[0].episodes) > 1
        else [""]
    )
    if cut:
        lines.append(
            f"The limit of {job.options.max_episode_steps:,} steps truncated {_games(cut)}; the return so far counts."
        )
    if shown is not None:
        where = f" in {video}" if video is not None else ""
        lines.append(f"Shown{where}: an episode of {shown.length:,} steps with a return of {shown.episode_return:,g}.")
    return "\n".join(lines)


def _info_keys(found: Sequence[Evaluation]) -> list[str]:
    return sorted({key for one in found for key in one.info})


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
