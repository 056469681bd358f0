"""Bring the tables in docs/results up to date with the rows that `gather` has written.

    python benchmarks/evidence/pages.py

A table that stands directly above a command `gala-mpi-analysis evidence` or `robustness` becomes what that command
prints now. A figure directly below the command is drawn again. The text stays as it is: read each page that changes.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import re
import shlex
import shutil
import tempfile
from pathlib import Path

from gala_analysis import evidence, robustness
from gala_analysis.rank_file import RunError

ROOT = Path(__file__).resolve().parent.parent.parent
PAGES = ROOT / "docs" / "results"
COMMANDS = {"evidence": evidence.main, "robustness": robustness.main}
TABLE = r"(?:^\|.*\n)+"
RESULT = re.compile(
    rf"(?P<tables>(?:{TABLE}\n)+)"
    rf"(?P<rest>    gala-mpi-analysis (?P<command>(?:{'|'.join(COMMANDS)}) (?:.*\\\n)*.*)\n"
    r"(?:\n!\[.*\]\((?P<figure>.*)\)\n)?)",
    re.MULTILINE,
)


def printed(command: str, figure: Path | None) -> list[str]:
    """The tables that a command prints. What it draws goes to `figure`, if one is given. Raises RunError."""
    name, table, *options = shlex.split(command.replace("\\\n", ""))
    with tempfile.TemporaryDirectory() as folder, io.TextIOWrapper(io.BytesIO(), "utf-8") as text:
        with contextlib.redirect_stdout(text):
            COMMANDS[name]([str(ROOT / table), *options, "--out", folder])
        if figure and (drawn := next(Path(folder).iterdir(), None)):
            shutil.copyfile(drawn, figure)
        text.seek(0)
        return re.findall(TABLE, text.read(), re.MULTILINE)


def current(page: Path, *, draw: bool = False) -> str:
    """The text of a page, with its tables as their commands print them now. Raises RunError."""

    def renewed(result: re.Match[str]) -> str:
        new = printed(result["command"], page.parent / result["figure"] if draw and result["figure"] else None)
        # A page may show only some of them. The name of the first column tells which.
        by_column = {table.split("|")[1]: table for table in new}
        shown = [table.split("|")[1] for table in re.findall(TABLE, result["tables"], re.MULTILINE)]
        if absent := [column for column in shown if column not in by_column]:
            raise RunError(f"a table begins with |{absent[0]}|; expected |{'| or |'.join(by_column)}|, by its command")
        return "\n".join([*(by_column[column] for column in shown), result["rest"]])

    return RESULT.sub(renewed, page.read_text("utf-8"))


def main() -> None:
    """The command line; exit code 2 if a page has a command that cannot be used."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    for page in sorted(PAGES.glob("*.md")):
        try:
            text = current(page, draw=True)
        except (RunError, OSError) as error:
            parser.exit(2, f"error: {page}: {error}\n")
        if text != page.read_text("utf-8"):
            page.write_text(text, "utf-8")
            print(f"{page}: its tables have changed; see whether its text still holds", flush=True)


if __name__ == "__main__":
    main()
