"""What several test modules share with test_reading_a_run.py."""

from __future__ import annotations

from pathlib import Path

from made_runs import CONFIG, row, write_rank


def steady(folder: Path, rank: int, size: int, update_s: float, emulator_s: float, **about: object) -> None:
    """A rank that takes 8 steps in each update of `update_s`, 0.01 s of it for the exchange."""
    recorder = write_rank(folder, rank, size=size, **{"config": CONFIG, **about})
    for update in range(10, 1 + round(20 / update_s), 10):
        when = {"time_s": update * update_s, "update": update}
        row(recorder, "updates", **when, agent_steps=8 * update, explained_variance=0.5)
        spent = {"emulator_s": emulator_s, "backward_s": update_s - emulator_s - 0.01, "exchange_s": 0.01}
        row(recorder, "profile", **when, **{part: update * seconds for part, seconds in spent.items()})
    recorder.close()
