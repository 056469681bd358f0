"""What several test modules share with test_device_exchange.py."""

from __future__ import annotations

from pathlib import Path

from conftest import SUPPORT, Mpi

PROGRAMS = SUPPORT / "programs"
STRESS = str(PROGRAMS / "stress_device.py")
GOSSIP = ("-m", "mpi4py", str(PROGRAMS / "gossip_on_device.py"))
ON_DEVICE = str(PROGRAMS / "on_device.py")
KILLED = str(PROGRAMS / "killed_on_device.py")


def survivors_go_on(mpi: Mpi, folder: Path, **env: str) -> None:
    """The last of four ranks dies in a copy to its neighbour's device."""
    done = mpi.surviving().run(4, KILLED, str(folder), env=env)
    assert done.stdout.count("goes on with 0.75") == 3, done.stdout + done.stderr
