"""The examples run as their docstrings say, and reach what is promised."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from conftest import ROOT, Mpi, Once

DIGITS = ROOT / "examples" / "digits.py"
# Over five seeds on 4 ranks, the mean accuracy of gossip was from 0.0025 below that of all-reduce to 0.0004 above, and
# that of independent ranks 0.0147 to 0.0302 below. The margin lies between: six of the 597 test images.
MARGIN = 0.010


def accuracies(once: Once, mpi: Mpi) -> dict[str, list[float]]:
    """Test accuracy of each of 4 ranks, by exchange."""

    def make(folder: Path) -> None:
        args = ("-m", "mpi4py", str(DIGITS), "--exchange", "gossip", "allreduce", "none")
        done = mpi.run(4, *args, timeout_s=240)
        assert done.returncode == 0, done.stderr
        (folder / "output").write_text(done.stdout)

    output = (once(f"digits-{mpi.name}", make) / "output").read_text()
    said = re.findall(r"^(\w+): test accuracy by rank ([\d. ]+), mean .*", output, re.MULTILINE)
    assert [exchange for exchange, _ in said] == ["gossip", "allreduce", "none"], output
    return {exchange: [float(value) for value in values.split()] for exchange, values in said}


@pytest.mark.slow
@pytest.mark.extended
def test_gossip_is_as_accurate_as_all_reduce_on_every_rank(mpi: Mpi, once: Once) -> None:
    found = accuracies(once, mpi)
    gossip, allreduce = found["gossip"], found["allreduce"]
    assert len(gossip) == len(allreduce) == 4 and len(set(allreduce)) == 1
    assert sum(gossip) / 4 >= allreduce[0] - MARGIN, (gossip, allreduce)
    assert min(gossip) >= allreduce[0] - 2 * MARGIN, (gossip, allreduce)


@pytest.mark.slow
@pytest.mark.extended
def test_ranks_alone_learn_less_from_their_share(one_mpi: Mpi, once: Once) -> None:
    alone = accuracies(once, one_mpi)["none"]
    # Each has its own batches and model, so the comparison above is one of exchanges: without any, this is lost.
    assert len(set(alone)) > 1 and 0.8 < sum(alone) / 4 < 0.9548 - MARGIN, alone


PLATE = """
import sys
from mpi4py import MPI
sys.path.insert(0, sys.argv[1])
from heated_plate import HeatedPlate
shared, whole = HeatedPlate(MPI.COMM_WORLD), HeatedPlate()
seen = [plate.reset(seed=3)[0].tolist() for plate in (shared, whole)]
for step in range(40):
    both = [plate.step(step % 3 == 0)[0].tolist() for plate in (shared, whole)]
    seen = [[*before, *now] for before, now in zip(seen, both)]
if MPI.COMM_WORLD.rank == 0:
    assert seen[0] == seen[1] and len(set(seen[0])) > 100, seen
"""


def test_a_plate_on_several_ranks_is_the_same_to_the_bit(one_mpi: Mpi) -> None:
    done = one_mpi.run(3, "-m", "mpi4py", "-c", PLATE, str(ROOT / "examples"))
    assert done.returncode == 0, done.stderr


@pytest.mark.not_in_ci
def test_an_agent_learns_to_heat_the_plate(one_mpi: Mpi, tmp_path: Path) -> None:
    """By chance the heater is on half of the time, which comes to -34. A plate of one rank is as good here as any."""
    args = ("--env", "heated_plate:HeatedPlate-v0", "--simulators", "4", "--gamma", "0.9", "--total-steps", "20_000")
    train = ("-m", "gala_mpi", "train", "--preset", "cartpole", *args, "--out", str(tmp_path / "run"))
    done = one_mpi.run(2, *train, env={"PYTHONPATH": str(ROOT / "examples")})
    assert done.returncode == 0, done.stderr
    last = re.findall(r"mean return (-[\d.]+) ", done.stdout)[-1]
    assert float(last) > -15, done.stdout
