"""Gossip from device to device, on a stand-in for a GPU: whole messages, in any order of work, whoever dies.

On a GPU itself it is tried by tests/train/test_gpu.py.
"""

from __future__ import annotations

import json
from pathlib import Path

import h5py
import pytest
from conftest import Mpi, told
from device_jobs import GOSSIP, KILLED, ON_DEVICE, STRESS, survivors_go_on
from harness.cluster import Cluster

ENDS = """
import subprocess
from pathlib import Path
from gala_mpi.gossip.cuda.device_slots import Target
with subprocess.Popen(["sleep", "600"]) as process:
    target = Target(0, 0, 0, process.pid)
    assert target.there
    process.kill()
    # It is a zombie until somebody asks for its exit code.
    while Path(f"/proc/{process.pid}/stat").read_text().split()[2] != "Z":
        pass
    assert not target.there
assert not target.there
target.forget()
"""


def test_a_process_that_ends_is_there_no_more(one_mpi: Mpi) -> None:
    done = one_mpi.run(1, "-c", ENDS)
    assert done.returncode == 0, done.stderr


@pytest.mark.cases_not_in_ci(library=["openmpi"])
@pytest.mark.extended
@pytest.mark.parametrize(
    ("library", "several"), [("mpich", ()), ("openmpi", ("--topology", "complete", "--wire", "bfloat16"))]
)
def test_every_message_is_whole_and_that_of_its_header(
    mpis: dict[str, Mpi], library: str, several: tuple[str, ...]
) -> None:
    # Inside a node no message goes through the library.
    done = mpis[library].run(3, STRESS, "--updates", "1000", *several)
    assert done.returncode == 0, done.stderr
    totals = told(done)
    assert totals["mixed"] > 500 and totals["dropped"] > 10


@pytest.mark.cases_not_in_ci(broken=["GivesBackTooEarly"])
@pytest.mark.extended
@pytest.mark.parametrize("broken", ["PublishesTooEarly", "GivesBackTooEarly"])
def test_the_stress_catches_who_does_not_wait_for_an_event(one_mpi: Mpi, broken: str) -> None:
    done = one_mpi.run(3, STRESS, "--updates", "5000", "--broken", broken)
    assert done.returncode != 0 and "violated: " in done.stderr, done.stderr


@pytest.mark.check
def test_what_gossip_promises_holds_on_a_device(mpi: Mpi) -> None:
    """And where one rank has none, or some do not reach the others'."""
    done = mpi.run(3, *GOSSIP, "3")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("ok ") == 18


@pytest.mark.extended
def test_gradients_are_averaged_and_relayed_on_a_device(one_mpi: Mpi) -> None:
    done = one_mpi.run(3, "-m", "mpi4py", str(Path(ON_DEVICE).with_name("gradients_on_device.py")))
    assert done.returncode == 0, done.stderr


def test_it_holds_where_others_are_on_other_hosts(cluster: Cluster, one_mpi: Mpi) -> None:
    """Ranks that share one keep their messages on it; all others go by page-locked memory and the progress thread."""
    done = cluster.mpi(one_mpi, ranks_per_host=2).run(4, *GOSSIP, "1", "background")
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("ok ") == 6


@pytest.mark.extended
def test_agents_learn_from_messages_that_stay_on_a_device(one_mpi: Mpi, tmp_path: Path) -> None:
    agent = ("-m", "gala_mpi", "train", "--preset", "cartpole", "--delivery", "device", "--max-staleness", "0")
    done = one_mpi.run(2, "-m", "mpi4py", ON_DEVICE, *agent, "--total-steps", "20_000", "--out", str(tmp_path / "run"))
    assert done.returncode == 0, done.stderr
    for rank in range(2):
        with h5py.File(tmp_path / "run" / f"rank-{rank:05d}.h5", "r", locking=False) as file:
            assert json.loads(file.attrs["delivery"]) == {str(1 - rank): "device"}
            assert file["updates"]["messages_mixed"][-1] > 10


@pytest.mark.extended
def test_who_diverges_in_the_last_update_is_told(one_mpi: Mpi, tmp_path: Path) -> None:
    """A device's exchange finds it an update later, and there is none."""
    agent = ("-m", "gala_mpi", "train", "--preset", "cartpole", "--delivery", "device", "--learning-rate", "1e38")
    # Of a shared budget, a late rank would get nothing.
    one_update = ("--budget", "per-rank", "--total-steps", "1")
    done = one_mpi.run(2, "-m", "mpi4py", ON_DEVICE, *agent, *one_update, "--out", str(tmp_path / "run"))
    assert done.returncode == 4, done.stderr
    assert "diverged: ranks 0-1" in done.stdout and "without a new checkpoint" in done.stderr


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
@pytest.mark.extended
def test_others_go_on_when_a_rank_dies_in_a_copy_and_takes_its_memory_with_it(mpi: Mpi, tmp_path: Path) -> None:
    survivors_go_on(mpi, tmp_path)


@pytest.mark.extended
def test_who_copies_into_memory_that_is_gone_is_caught(one_mpi: Mpi, tmp_path: Path) -> None:
    done = one_mpi.surviving().run(4, "-m", "mpi4py", KILLED, str(tmp_path), "--broken")
    assert "which has ended" in done.stderr and done.stdout.count("goes on") < 3
