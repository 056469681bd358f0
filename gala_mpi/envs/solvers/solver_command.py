"""The words of --env-command, and what is wrong with them before anything runs."""

from __future__ import annotations

import re
import shlex
import shutil

from gala_mpi.errors import ConfigError

QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
# A word that a shell would take for a redirection, a pipe or a list.
OPERATOR = re.compile(r"(?<!\S)(\d?[<>]+|[|&;]+)")


def check_command(command: str) -> None:
    """Raise ConfigError if the command cannot run, or does not mean what it means to a shell."""
    program = split_command(command)[0]
    if "{" not in program and shutil.which(program) is None:
        hint = f"write ./{program}" if shutil.which(f"./{program}") else "check its path and its permissions"
        raise ConfigError.because("env_command", f"{program!r} is not an executable file or on the PATH; {hint}")
    if operator := OPERATOR.search(QUOTED.sub("_", command)):
        hint = "leave it out (the output goes to {folder}/solver.log), quote it, or use sh -c '...'"
        raise ConfigError.because("env_command", f"it runs without a shell, so {operator[0]} has no meaning; {hint}")


def split_command(command: str) -> list[str]:
    """Split --env-command into the program and its arguments. Raises ConfigError."""
    try:
        return shlex.split(command)
    except ValueError as error:
        raise ConfigError("env_command", command, f"a command, quoted as for a shell ({error})") from error
