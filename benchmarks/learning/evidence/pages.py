"""Bring the tables in docs/results up to date with the rows that `gather` has written.

    python benchmarks/learning/evidence/pages.py

A table that stands directly above a command `gala-mpi-analysis evidence` or `robustness` becomes what that command
prints now. If its header names only some of the printed columns, it keeps to those. A figure directly below the command
is drawn again. The text stays as it is: read each page that changes.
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

ROOT = Path(__file__).resolve().parents[3]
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


def cells(table: str) -> list[list[str]]:
    """The rows of a Markdown table, header first."""
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()]


def refreshed(shown: str, tables: list[str]) -> str:
    """The printed table that has the columns of `shown`, cut to those; or else the one with the same first column."""
    wanted = cells(shown)[0]
    for header, _, *rows in map(cells, tables):
        if {*wanted} <= {*header}:
            return evidence.markdown(wanted, [[row[header.index(name)] for name in wanted] for row in rows]) + "\n"
    for table in tables:
        if cells(table)[0][0] == wanted[0]:
            return table
    raise RunError(f"the command prints no table with the columns {', '.join(wanted)}; correct the table's header")


def current(page: Path, *, draw: bool = False) -> str:
    """The text of a page, with its tables as their commands print them now. Raises RunError."""

    def renewed(result: re.Match[str]) -> str:
        new = printed(result["command"], page.parent / result["figure"] if draw and result["figure"] else None)
        shown = re.findall(TABLE, result["tables"], re.MULTILINE)
        return "\n".join([*(refreshed(table, new) for table in shown), result["rest"]])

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
