"""Runs in which no rank is left out, however late it gets a core."""

from __future__ import annotations

from pathlib import Path

# Each rank waits after its first update of this start until all have made theirs. The first argument is a new folder.
FIRST_UPDATE = """
import sys
from functools import partial
from pathlib import Path
from gala_mpi import Callback
from gala_mpi.cli import main as cli
from gala_mpi.cli import train as command
from gala_mpi.mpi.waiting import wait_until
marks = Path(sys.argv.pop(1))
class Meet(Callback):
    met = False
    def on_update(self, state):
        if not self.met:
            self.met = True
            (marks / str(state.rank)).touch()
            assert wait_until(lambda: len(list(marks.iterdir())) == state.size, 300), "some rank has made no update"
command.run = partial(command.run, callbacks=[Meet()])
sys.exit(cli.run_command(sys.argv[1:]))
"""


def train_with_an_update_each(folder: Path) -> tuple[str, ...]:
    """Python's arguments in place of `-m gala_mpi train`. The ranks meet in a new folder within `folder`."""
    marks = folder / "first-updates"
    marks.mkdir()
    return "-c", FIRST_UPDATE, str(marks)
