"""The process that passes a job's output on to its log."""

import subprocess

from conftest import ROOT

MARKING = """
source "$1"
printf() { builtin printf '%s|' "$2"; }
copy_output < said
"""


def test_a_write_ends_with_a_whole_line_and_nothing_is_lost(tmp_path):
    said = "a line of some length\n" * 400 + "no whole line"
    (tmp_path / "said").write_text(said)
    command = "bash", "-c", MARKING, "bash", ROOT / "jobs" / "output.sh"
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    *earlier, last = filter(None, done.stdout.split("|"))
    assert "".join([*earlier, last]) == said
    assert len(earlier) == 2 and all(piece.endswith("\n") for piece in earlier)
