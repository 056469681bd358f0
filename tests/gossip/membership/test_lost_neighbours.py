"""Ranks that are killed, stopped or cut off: the survivors finish the budget, name the lost and say so.

Launchers are told not to end the job with the first rank that dies. Every run has a deadline.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import starmap
from pathlib import Path

import h5py
import numpy as np
import pytest
from conftest import SUPPORT, Mpi, finish, kill, rank_process, wait_while_running
from harness.cluster import Cluster
from harness.launch import program_of
from long_runs import has_rows
from run_tables import rows

from gala_mpi.base.units import spans
from gala_mpi.diagnostics.status import read_status
from gala_mpi.runs.run_folder import rank_file

PACED = str(SUPPORT / "programs" / "paced.py")
# 8 steps in 200 ms or more: some 9 s for three ranks, 13 s for two. Alone, the budget outlasts what happens to ranks.
# The time passes in pauses, as updates are what these tests cost.
PAUSE_S, BUDGET = 0.2, 1_100
ARGS = ("--preset", "cartpole", "--simulators", "2", "--rollout-steps", "4", "--record-every", "1")
EXIT_LOST = 3
TIMEOUT_S = 4.0
# No rank is held up for so long on a busy machine. The budget outlasts it (four ranks take 160 steps a second): who
# finds a loss only at the end of the run may end the job before the others have told of it.
PATIENT_S, PATIENT_BUDGET = 8.0, 2_600


@contextlib.contextmanager
def started(
    mpi: Mpi,
    folder: Path,
    size: int,
    *args: str,
    timeout_s: float = TIMEOUT_S,
    pause_s: float = PAUSE_S,
    budget: int = BUDGET,
    env: Mapping[str, str] | None = None,
) -> Iterator[subprocess.Popen[str]]:
    """A run that has taken its first updates on all ranks."""
    settings = ("--total-steps", str(budget), "--neighbour-timeout-s", str(timeout_s), "--out", str(folder))
    settings += ("--flush-every-s", str(min(4 * pause_s, 0.5)))
    process = mpi.start(size, PACED, str(pause_s), *ARGS, *settings, *args, env=env, forked=True)
    try:
        deadline = time.monotonic() + 360
        while not all(has_rows(folder / f"rank-{rank:05d}.h5", 6) for rank in range(size)):
            assert time.monotonic() < deadline and process.poll() is None, "the run did not start"
            time.sleep(0.1)
        yield process
    finally:
        kill(process)
        process.communicate()


def assert_survived(
    done: subprocess.CompletedProcess[str], folder: Path, size: int, lost: set[int], budget: int = BUDGET
) -> None:
    """The survivors spent the budget, closed their files, and named those that were lost."""
    assert done.returncode == EXIT_LOST, (done.returncode, done.stdout, done.stderr)
    assert f"lost: {spans(sorted(lost))}" in done.stdout.splitlines()
    said = re.search(r"finished: ([\d,]+) steps", done.stdout)
    assert said is not None and int(said.group(1).replace(",", "")) >= budget
    steps = 0
    for survivor in set(range(size)) - lost:
        assert missed(done.stderr, f"[{survivor}/{size}] WARNING: ") == lost
        with h5py.File(folder / f"rank-{survivor:05d}.h5", "r+") as file:  # refuses what its writer did not close
            steps += int(file["updates"]["agent_steps"][-1])
    # More than their own part of it, though one may be held up by other work.
    assert steps > budget * (size - len(lost)) / size
    for rank in lost:
        assert len(rows(folder, rank, "updates")) > 5


def missed(said: str, before: str = "") -> set[int]:
    """The ranks that somebody had not heard of: those of lines "rank 3 has not ..." and "ranks 1,4-6 have not ..."."""
    found = re.findall(re.escape(before) + r"ranks? ([\d,-]+) ha(?:s|ve) sent no heartbeat for", said)
    runs = [list(map(int, run.split("-"))) for text in found for run in text.split(",")]
    return {rank for run in runs for rank in range(run[0], run[-1] + 1)}


def assert_nobody_else_was_missed(done: subprocess.CompletedProcess[str], lost: set[int]) -> None:
    """Not even for a while."""
    assert missed(done.stderr) == lost


@dataclass
class Absence:
    """A run in which one rank is away for a while. It lasts until the test has seen what it waits for."""

    process: subprocess.Popen[str]
    folder: Path
    size: int
    victim: int

    @property
    def after(self) -> int:
        """The rank after the victim in the ring."""
        return (self.victim + 1) % self.size

    def _seen(self) -> np.ndarray:
        """What that rank has recorded of the victim."""
        neighbours = rows(self.folder, self.after, "neighbours")
        return neighbours[neighbours["rank"] == self.victim]

    def wait_until_lost(self) -> None:
        """Until the victim is lost, and every other rank has made 30 updates since."""
        wait_while_running(self.process, lambda: self._seen()["lost"][-1], "the loss")
        others = set(range(self.size)) - {self.victim}
        wanted = {rank_file(self.folder, rank): len(rows(self.folder, rank, "updates")) + 30 for rank in others}
        wait_while_running(self.process, lambda: all(starmap(has_rows, wanted.items())), "updates of the others")

    def _mixes_again(self) -> bool:
        """Whether the next rank has found the victim again, and has mixed most of what it can have sent since."""
        seen = self._seen()
        back_s = seen["time_s"][seen["lost"]][-1]
        own, sent = (rows(self.folder, rank, "updates") for rank in (self.after, self.victim))
        own, sent = own[own["time_s"] > back_s], sent[sent["time_s"] > back_s]
        # Each update of the victim sends one message, and each of its own mixes one. Either may be the slower.
        most = min(len(own), len(sent))
        return most > 40 and len(sent) > 0.25 * len(own) and np.ptp(own["messages_mixed"]) > 0.5 * most

    def end_when_mixed_again(self) -> str:
        """The run must end as if nothing had happened. Returns its warnings."""
        wait_while_running(self.process, self._mixes_again, "mixes with the rank that is back")
        self.folder.with_name("up").touch()
        done = finish(self.process, 90)
        assert done.returncode == 0 and not self._seen()["lost"][-1], done.stderr
        return done.stderr

    def stop_for_a_while(self, pid: int) -> str:
        """Stop the victim's process until it is lost. Returns the run's warnings."""
        os.kill(pid, signal.SIGSTOP)
        self.wait_until_lost()
        os.kill(pid, signal.SIGCONT)
        return self.end_when_mixed_again()


@contextlib.contextmanager
def absence(mpi: Mpi, folder: Path, size: int, victim: int) -> Iterator[Absence]:
    """Start such a run in `folder`."""
    env = {"TIME_IS_UP": str(folder / "up")}
    with started(mpi, folder / "run", size, pause_s=0.1, budget=10**9, env=env) as process:
        yield Absence(process, folder / "run", size, victim)


@pytest.mark.cases_not_in_ci(victim=[1, 2])
@pytest.mark.parametrize("victim", [0, 1, 2])
def test_survivors_of_a_killed_rank_finish(mpi: Mpi, victim: int, tmp_path: Path) -> None:
    with started(mpi.surviving(), tmp_path / "run", 3, env={"TELL_SHARES": "1"}) as process:
        os.kill(rank_process(process.pid, victim), signal.SIGKILL)
        done = finish(process, 90)
        assert_survived(done, tmp_path / "run", 3, {victim})
    # The one after it in the ring has heard the one before it since.
    before, after = (victim - 1) % 3, (victim + 1) % 3
    assert set(rows(tmp_path / "run", after, "neighbours")["rank"]) == {victim, before}
    assert set(rows(tmp_path / "run", before, "neighbours")["rank"]) == {after}
    for survivor in (before, after):
        events = rows(tmp_path / "run", survivor, "events")
        assert events["rank"][events["kind"] == b"lost"].tolist() == [victim]
        assert events["text"][-1] == b"exit code 3"
    # The learning rate went by who was there.
    for survivor in {0, 1, 2} - {victim}:
        (shares,) = re.findall(rf"^\[{survivor}\] shares \[(.*)\]$", done.stderr, re.MULTILINE)
        assert {"0.67", "1.0"} <= set(shares.split(", "))


@pytest.mark.slow
def test_survivors_of_interleaved_ppo_keep_mixing_within_their_rollouts(one_mpi: Mpi, tmp_path: Path) -> None:
    run = tmp_path / "run"
    with started(one_mpi.surviving(), run, 3, "--preset", "ppo") as process:
        os.kill(rank_process(process.pid, 1), signal.SIGKILL)
        assert_survived(finish(process, 90), run, 3, {1})
    # Rank 2 heard only the victim, and now hears rank 0.
    heard, updates = rows(run, 2, "neighbours"), rows(run, 2, "updates")
    since = updates[updates["update"] >= heard["update"][heard["rank"] == 0][0]]
    assert np.ptp(since["messages_mixed"]) > 0 and np.isfinite(since["policy_loss"]).all()
    assert np.ptp(rows(run, 0, "updates")["messages_sent"][-6:]) > 5 * 4


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
@pytest.mark.extended
def test_relayed_gradients_outlive_the_rank_that_owns_their_memory(mpi: Mpi, tmp_path: Path) -> None:
    with started(mpi.surviving(), tmp_path / "run", 3, "--preset", "ppo") as process:
        os.kill(rank_process(process.pid, 0), signal.SIGKILL)
        assert_survived(done := finish(process, 90), tmp_path / "run", 3, {0})
    assert "relayed among 3" in done.stdout and rows(tmp_path / "run", 1, "updates")["grad_norm"][-1] > 0


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
@pytest.mark.extended
def test_a_staleness_bound_does_not_hold_survivors_up(mpi: Mpi, tmp_path: Path) -> None:
    with started(mpi.surviving(), tmp_path / "run", 3, "--max-staleness", "0") as process:
        os.kill(rank_process(process.pid, 1), signal.SIGKILL)
        assert_survived(finish(process, 90), tmp_path / "run", 3, {1})
        # Rank 2 waited for the silent one as long as it is allowed to, and then no more.
        assert 0.5 < rows(tmp_path / "run", 2, "updates")["wait_s"][-1] < 20


@pytest.mark.cases_not_in_ci(victim=[2], mpi=["openmpi"])
@pytest.mark.extended
@pytest.mark.parametrize("victim", [0, 2])
def test_a_rank_that_is_stopped_for_good_does_not_hold_the_job(mpi: Mpi, victim: int, tmp_path: Path) -> None:
    # The kernel ends what is stopped and has lost its launcher, but no fork.
    with started(mpi.surviving(), tmp_path / "run", 3, env={"UNFORKED_RANK": str(victim)}) as process:
        stopped = rank_process(process.pid, victim)
        os.kill(stopped, signal.SIGSTOP)
        assert_survived(finish(process, 90), tmp_path / "run", 3, {victim})
        deadline = time.monotonic() + 60
        while Path(f"/proc/{stopped}").exists() and time.monotonic() < deadline:
            time.sleep(0.1)
        assert not Path(f"/proc/{stopped}").exists()


@pytest.mark.cases_not_in_ci(victims=[{1, 2}])
@pytest.mark.extended
@pytest.mark.parametrize("victims", [{2, 3}, {1, 2}])
def test_two_of_four_ranks_may_be_killed(one_mpi: Mpi, victims: set[int], tmp_path: Path) -> None:
    """Those that are left still hear of each other, whatever ranks were between them."""
    with started(one_mpi.surviving(), tmp_path / "run", 4) as process:
        for victim in victims:
            os.kill(rank_process(process.pid, victim), signal.SIGKILL)
        assert_survived(finish(process, 90), tmp_path / "run", 4, victims)


@pytest.mark.cases_not_in_ci(mpi=["openmpi"], victim=[1])
@pytest.mark.extended
@pytest.mark.parametrize("victim", [0, 1])
def test_a_stopped_rank_that_comes_back_is_mixed_with_again(mpi: Mpi, victim: int, tmp_path: Path) -> None:
    with absence(mpi, tmp_path, 3, victim) as run:
        said = run.stop_for_a_while(rank_process(run.process.pid, victim))
    assert f"rank {victim} is back in the run" in said
    events = rows(run.folder, run.after, "events")
    assert events["kind"][events["rank"] == victim].tolist() == [b"lost", b"back"]
    # The others went on while it could not look.
    assert not missed(said, f"[{victim}/3] WARNING: ")


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
@pytest.mark.extended
def test_a_dead_rank_is_found_although_updates_take_most_of_the_timeout(mpi: Mpi, tmp_path: Path) -> None:
    with started(mpi.surviving(), tmp_path / "run", 3, timeout_s=2.0, pause_s=1.5) as process:
        os.kill(rank_process(process.pid, 1), signal.SIGKILL)
        missing = {f"[{survivor}/3] WARNING: rank 1 has sent no heartbeat for 2 s" for survivor in (0, 2)}
        # The run has hours to go, so it is not its end at which the rank is missed.
        assert process.stderr is not None
        for line in process.stderr:
            missing = {words for words in missing if words not in line}
            if not missing:
                break
        assert not missing and process.poll() is None


@pytest.mark.extended
def test_a_rank_in_a_long_update_is_waited_for(one_mpi: Mpi, tmp_path: Path) -> None:
    """Updates of rank 1 take three times the timeout; rank 0 is done at once, and waits."""
    args = ("--preset", "cartpole", "--simulators", "1", "--rollout-steps", "300", "--total-steps", "600")
    args += ("--budget", "per-rank", "--neighbour-timeout-s", "2", "--wrapper", "slow:slow")
    env = {"PYTHONPATH": str(SUPPORT / "programs")}
    done = one_mpi.run(2, "-m", "gala_mpi", *args, "--out", str(tmp_path / "run"), env=env)
    assert done.returncode == 0 and "600 steps in" in done.stdout, (done.stdout, done.stderr)
    assert_nobody_else_was_missed(done, set())


def on_cluster(cluster: Cluster, mpi: Mpi, ranks_per_host: int = 1) -> Mpi:
    return cluster.mpi(mpi.surviving(), ranks_per_host=ranks_per_host)


def rank_on(cluster: Cluster, rank: int) -> int:
    """The process of a rank, below the shell that may have started it."""
    pid = next(pid for host in cluster.hosts for found, pid in cluster.ranks(host).items() if found == rank)
    if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sh\0"):
        pid = program_of(int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0]))
    return pid


@pytest.mark.cases_not_in_ci(victim=[1])
@pytest.mark.parametrize("victim", [0, 1])
def test_survivors_on_other_hosts_finish(cluster: Cluster, mpich: Mpi, victim: int, tmp_path: Path) -> None:
    with started(on_cluster(cluster, mpich), tmp_path / "run", 3) as process:
        os.kill(rank_on(cluster, victim), signal.SIGKILL)
        assert_survived(finish(process, 90), tmp_path / "run", 3, {victim})


@pytest.mark.cases_not_in_ci(victim=[2], mpi=["mpich"])
@pytest.mark.parametrize("victim", [0, 2])
def test_a_rank_that_is_stopped_for_good_does_not_hold_those_on_other_hosts(
    cluster: Cluster, mpi: Mpi, victim: int, tmp_path: Path
) -> None:
    with started(on_cluster(cluster, mpi), tmp_path / "run", 3, env={"UNFORKED_RANK": str(victim)}) as process:
        os.kill(rank_on(cluster, victim), signal.SIGSTOP)
        assert_survived(finish(process, 90), tmp_path / "run", 3, {victim})


@pytest.mark.slow
def test_survivors_of_one_hosts_ranks_finish(cluster: Cluster, mpich: Mpi, tmp_path: Path) -> None:
    mpi, folder = on_cluster(cluster, mpich, 2), tmp_path / "run"
    hierarchy = ("--topology", "hierarchical")
    with started(mpi, folder, 6, *hierarchy, timeout_s=PATIENT_S, budget=PATIENT_BUDGET) as process:
        for rank in (2, 3):
            os.kill(rank_on(cluster, rank), signal.SIGKILL)
        done = finish(process, 90)
        assert_survived(done, folder, 6, {2, 3}, PATIENT_BUDGET)
        assert_nobody_else_was_missed(done, {2, 3})


@pytest.mark.cases_not_in_ci(leader=[2])
@pytest.mark.parametrize("leader", [0, 2])
def test_when_a_hosts_first_rank_is_killed_nobody_else_is_lost(
    cluster: Cluster, mpich: Mpi, leader: int, tmp_path: Path
) -> None:
    """The first rank of a host sends the heartbeats of all its ranks to the other."""
    mpi, folder = on_cluster(cluster, mpich, 2), tmp_path / "run"
    with started(mpi, folder, 4, timeout_s=PATIENT_S, budget=PATIENT_BUDGET) as process:
        os.kill(rank_on(cluster, leader), signal.SIGKILL)
        done = finish(process, 90)
        assert_survived(done, folder, 4, {leader}, PATIENT_BUDGET)
        assert_nobody_else_was_missed(done, {leader})


@pytest.mark.cases_not_in_ci(victim=[1], mpi=["openmpi"])
@pytest.mark.parametrize("victim", [0, 1])
def test_a_stopped_rank_on_another_host_comes_back(cluster: Cluster, mpi: Mpi, victim: int, tmp_path: Path) -> None:
    with absence(on_cluster(cluster, mpi), tmp_path, 3, victim) as run:
        run.stop_for_a_while(rank_on(cluster, victim))


def test_neighbours_inside_a_node_go_on_beside_a_silent_one_elsewhere(
    cluster: Cluster, mpich: Mpi, tmp_path: Path
) -> None:
    """Ranks 0 and 1 share a node, and rank 1 sends to rank 2, which is stopped for a while."""
    with absence(on_cluster(cluster, mpich, 2), tmp_path, 4, 2) as run:
        run.stop_for_a_while(rank_on(cluster, 2))
    # Neither has waited until rank 2 was lost.
    for rank in (0, 1):
        assert np.diff(rows(run.folder, rank, "updates")["time_s"]).max() < 0.75 * TIMEOUT_S


@pytest.mark.cases_not_in_ci(mpi=["mpich"])
def test_a_host_that_is_cut_off_for_a_while_is_mixed_with_again(cluster: Cluster, mpi: Mpi, tmp_path: Path) -> None:
    with absence(on_cluster(cluster, mpi), tmp_path, 3, 1) as run:
        cluster.cut(cluster.hosts[1])
        run.wait_until_lost()
        cluster.heal(cluster.hosts[1])
        run.end_when_mixed_again()


@pytest.mark.cases_not_in_ci(mpi=["openmpi"], size=[4])
@pytest.mark.extended
@pytest.mark.parametrize("size", [2, 4])
def test_a_rank_whose_parameters_turn_nan_adopts_a_neighbours(mpi: Mpi, size: int, tmp_path: Path) -> None:
    run = tmp_path / "run"
    args = (PACED, "0", "--preset", "cartpole", "--record-every", "1", "--total-steps", "40_000", "--out", str(run))
    done = mpi.run(size, *args, env={"NAN_AT": "1:30", "AT_LEAST": ",".join(["61"] * size)})
    assert done.returncode == 0, done.stderr
    assert f"[1/{size}] WARNING: the parameters are not finite after update 30: adopted those of a" in done.stderr
    assert rows(run, 1, "updates")["divergences"][-1] == 1
    for rank in range(size):
        table = rows(run, rank, "updates")
        # Nobody was sent a value that is not finite, let alone mixed one.
        assert table["messages_rejected"][-1] == 0 and np.isfinite(table["policy_loss"]).all()
        assert np.isfinite(rows(run, rank, "sketches")["norm"]).all() and len(table) > 60


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
@pytest.mark.extended
def test_a_rank_that_is_to_stop_on_divergence_ends_alone(mpi: Mpi, tmp_path: Path) -> None:
    run = tmp_path / "run"
    args = ("--preset", "cartpole", "--record-every", "1", "--total-steps", "40_000", "--on-divergence", "stop")
    done = mpi.run(3, PACED, "0", *args, "--out", str(run), env={"NAN_AT": "1:30", "AT_LEAST": "30,30,30"})
    assert done.returncode == 4, done.stderr
    assert "diverged: rank 1" in done.stdout and read_status(run).code == 4
    last = rows(run, 1, "updates")[-1]
    assert last["update"] == 30 and last["divergences"] == 1
    assert sum(int(rows(run, rank, "updates")["agent_steps"][-1]) for rank in (0, 2)) > 35_000
    for rank in (0, 2):
        table = rows(run, rank, "updates")
        assert table["messages_rejected"][-1] == 0 and np.isfinite(table["policy_loss"]).all()


@pytest.mark.cases_not_in_ci(exchange=["allreduce"])
@pytest.mark.extended
@pytest.mark.parametrize(
    ("exchange", "where", "diverged", "every"), [("none", "1", "rank 1", 7), ("allreduce", "all", "ranks 0-2", 1)]
)
def test_a_rank_without_a_neighbour_to_adopt_from_ends(
    one_mpi: Mpi, exchange: str, where: str, diverged: str, every: int, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    args = ("--preset", "cartpole", "--record-every", str(every), "--total-steps", "20_000", "--exchange", exchange)
    # Rank 0 has its first row after update 30 at 35.
    at_least = "35,30,1" if exchange == "none" else ""
    done = one_mpi.run(3, PACED, "0", *args, "--out", str(run), env={"NAN_AT": f"{where}:30", "AT_LEAST": at_least})
    assert done.returncode == 4, done.stderr
    assert f"diverged: {diverged}\n" in done.stdout
    last = rows(run, 1, "updates")[-1]
    assert last["update"] == 30 and last["divergences"] == 1 and np.isfinite(last["entropy"])
    # What was not measured at that update is not told as if it were zero.
    assert np.isnan([last["update_norm"], last["explained_variance"]]).all() == (30 % every != 0)
    assert (rows(run, 0, "updates")["update"][-1] > 30) == (exchange == "none")
