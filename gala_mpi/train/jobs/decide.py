"""python -m gala_mpi.train.jobs.decide VERSION NAME=VALUE ...: one decision of the retry policy, for jobs/retry.sh.

The names are the fields of `Observation` and `State`; an empty value means the default. The answer has the lines
`retry:set NAME=VALUE`, `retry:say TEXT` and last `retry:do ACTION`. The prefix sets them apart from a container's
banner. No file or variable is read, as a container may see neither, and a call can be repeated.

Users keep copies of the script, so every released VERSION must stay supported.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import asdict, fields
from typing import Any

from gala_mpi.exit_codes import EXIT_CONFIG, EXIT_OK
from gala_mpi.train.jobs.retry import Observation, Phase, Policy, State

VERSION = "1"
PARSERS: dict[str, Callable[[str], object]] = {"int": int, "str": str, "bool": lambda text: text != "0", "Phase": Phase}


def answer(args: list[str]) -> list[str]:
    """The lines that answer these arguments. Raises ValueError."""
    given = {name: value for name, _, value in (arg.partition("=") for arg in args[1:])}
    if args[:1] != [VERSION] or given.keys() - {field.name for field in fields(State) + fields(Observation)}:
        raise ValueError("the job scripts are newer than gala-mpi; upgrade it, or get its own with gala-mpi jobs init")
    policy = Policy(State(**_parse(State, given)), Observation(**_parse(Observation, given)))
    action = policy.decide()
    return [
        *(f"retry:set {name}={'' if value is None else value}" for name, value in asdict(policy.state).items()),
        *(f"retry:say {message}" for message in policy.messages),
        f"retry:do {action}",
    ]


def _parse(record: type[State | Observation], given: dict[str, str]) -> dict[str, Any]:
    found = {}
    for field in fields(record):
        if text := given.get(field.name):
            kind = str(field.type).removesuffix(" | None")
            try:
                found[field.name] = PARSERS[kind](text)
            except ValueError:
                raise ValueError(f"{field.name}: invalid value {text!r}; expected {kind}") from None
    return found


def main(args: list[str]) -> int:
    """Print the answer; returns the exit code."""
    try:
        lines = answer(args)
    except ValueError as error:
        print(error, file=sys.stderr)
        return EXIT_CONFIG
    # Paths go back as the bytes that came, in any locale. A banner may lack its newline.
    sys.stdout.buffer.write(os.fsencode("\n".join(["", *lines, ""])))
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
