"""`gala-mpi watch` on a terminal: its keys on a simulated run, and all of it on a real one in tmux."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from conftest import Mpi, clean_environment, finish, kill
from harness.simulated_run import SimulatedRun
from textual.geometry import Size
from textual.widgets import Static

from gala_mpi.diagnostics.watch.observer import Observer
from gala_mpi.diagnostics.watch.screen import Curve, EventList, Head, Help, Ranks, WatchApp
from gala_mpi.diagnostics.watch.view import View

PATIENCE_S = 120


@pytest.mark.extended
@pytest.mark.parametrize("size", [(120, 40), (40, 12)])
def test_keys_sort_explain_and_quit(size: tuple[int, int], tmp_path: Path) -> None:
    run = SimulatedRun(tmp_path / "run", 12, log_info=("[/b]drag",))
    run.append(0, "episode_info", {"update": 1, "name": "[/b]drag", "value": 2.5})
    run.tell(60, "lost", 7)
    run.write(0, 60, without=[7], lost=[7])
    eyes = Observer(tmp_path / "run")

    def look() -> View:
        # However long the test takes, no other rank falls silent.
        for name in ("lease.json", *(f"rank-{rank:05d}.h5" for rank in range(12) if rank != 7)):
            (tmp_path / "run" / name).touch()
        return eyes.look(1)

    def column(ranks: Ranks, index: int) -> list[str]:
        return [str(ranks.get_cell_at((row, index))) for row in range(ranks.row_count)]  # type: ignore[arg-type]

    async def press() -> None:
        app = WatchApp("watch", look, every_s=0.5)
        async with app.run_test(size=size) as pilot:
            ranks = app.query_one(Ranks)
            for _ in range(PATIENCE_S * 10):
                await pilot.pause(0.1)
                if ranks.row_count == 12 and column(ranks, 1)[0] == "running":
                    break
            assert column(ranks, 0) == [str(rank) for rank in range(12)]
            await pilot.press("r")
            assert column(ranks, 0)[0] == "11"
            # By state: what needs a look comes first.
            await pilot.press("s")
            assert column(ranks, 0)[:2] == ["7", "0"] and column(ranks, 1)[0] == "lost"
            # By speed: of a lost rank none is known, so it is last, either way.
            await pilot.press("s")
            assert column(ranks, 0)[0] == "3" and column(ranks, 0)[-1] == "7"
            await pilot.press("r")
            assert column(ranks, 0)[0] == "8" and column(ranks, 0)[-1] == "7"
            assert "steps/s↓" in str(ranks.ordered_columns[2].label)
            assert "running" in str(app.query_one(Head).render())
            assert all(curve.display and curve.region.height for curve in app.query(Curve)) == (size[1] > 20)
            assert "[/b]drag 2.5 (known for 1 of" in app.query_one("#metrics").render_line(0).text
            assert "lost: rank 7" in str(app.query_one(EventList).content)
            await pilot.press("question_mark")
            assert isinstance(app.screen, Help) and "running" in str(app.screen.query_one(Static).content)
            await pilot.press("x")
            assert not isinstance(app.screen, Help)
            await pilot.press("q")
            await pilot.pause()
            assert not app.is_running

    asyncio.run(press())


class Terminal:
    """A program in a terminal of its own, in tmux."""

    def __init__(self, folder: Path, *command: str) -> None:
        self._tmux = ("tmux", "-S", str(folder / "tmux"), "-f", "/dev/null")
        self._tell("new-session", "-d", "-x", "110", "-y", "40", f"{shlex.join(command)}; echo code $?; sleep 600")

    def _tell(self, *command: str) -> str:
        environment = clean_environment(TERM="xterm-256color", LC_ALL="C.UTF-8")
        return subprocess.run(
            [*self._tmux, *command], env=environment, check=True, capture_output=True, text=True
        ).stdout

    def press(self, key: str) -> None:
        self._tell("send-keys", key)

    def wait_for(self, *texts):
        """Until one screen has them all, each on as many lines as it is given.

        Ranks' files are read one after another, and a screen is drawn in parts, so no text vouches for another.
        """
        until = time.monotonic() + PATIENCE_S
        while True:
            shown = self._tell("capture-pane", "-p")
            missing = [text for text in texts if sum(text in line for line in shown.splitlines()) < texts.count(text)]
            if not missing:
                return
            assert time.monotonic() < until, f"no {missing} in\n{shown}"
            time.sleep(0.2)

    def close(self) -> None:
        self._tell("kill-server")


@pytest.fixture
def tmux() -> None:
    """Install tmux where it is missing, and root can do so."""
    if shutil.which("tmux") is not None:
        return
    if os.geteuid() or shutil.which("apt-get") is None:
        pytest.skip("no tmux here, and no root who could install it")
    install = "apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends tmux"
    subprocess.run(["sh", "-c", install], check=True, capture_output=True)


def test_a_run_is_watched_from_another_terminal_until_it_is_killed(one_mpi: Mpi, tmp_path: Path, tmux: None) -> None:
    folder = tmp_path / "run"
    options = ("--preset", "cartpole", "--total-steps", "2_000_000_000", "--flush-every-s", "1", "--out", str(folder))
    job = one_mpi.start(2, "-m", "gala_mpi", "train", *options, forked=True)
    terminal = None
    try:
        until = time.monotonic() + PATIENCE_S
        while not (folder / "config.toml").exists():
            assert time.monotonic() < until and job.poll() is None, finish(job, 1).stderr
            time.sleep(0.1)
        terminal = Terminal(tmp_path, sys.executable, "-m", "gala_mpi", "watch", str(folder))
        head = "CartPole-v1, 2 ranks, gossip", "● running", "stalest edge "
        terminal.wait_for(*head, " episodes ", " now ", *["  running  "] * 2)
        kill(job)
        job.communicate()
        terminal.wait_for("● killed", *["  silent  "] * 2)
        terminal.press("q")
        terminal.wait_for("code 0")
    finally:
        if job.returncode is None:
            kill(job)
            job.communicate()
        if terminal is not None:
            terminal.close()


def test_a_curve_has_room_for_the_labels_of_small_means(monkeypatch):
    monkeypatch.setattr(Curve, "size", Size(12, 3))
    curve = Curve("mean return", "cyan", 1, from_zero=False)
    curve.show(np.column_stack([np.arange(600.0), np.tile([-1.0, 0.9999], 300)]), "")
    rows = curve.render().plain.splitlines()
    assert [len(row) for row in rows] == [12] * 3 and float(rows[-1].split()[0]) < 0
