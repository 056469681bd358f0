"""The job scripts on a real Slurm of two nodes: to their end, and through what happens to jobs in a night.

Most jobs have forked ranks, which start sooner. Jobs with REAL have ranks that are Slurm's own processes.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import wheels
from conftest import ROOT, SECOND_ENV, SUPPORT, Mpi, Once, forks
from harness.slurm import ONE_NODE, TWO_NODES, Slurm, SlurmSite, SlurmUnavailable, wait_for
from solver_programs import compile_probe, noted

from gala_mpi.diagnostics.status import read_status

# A stand-in for NVIDIA's.
MPS = SUPPORT / "programs" / "nvidia-cuda-mps-control"
ENVIRONMENT = Path(sys.executable).parent.parent
# Over UCX, its default, MPICH sends PMI stray bytes of the heap, which can make a line too long. Forked ranks would
# send the same at every retry, so only real ones use it.
OVER_UCX = {"MPIR_CVAR_CH4_NETMOD": "ucx"}
OVER_LIBFABRIC = {"MPIR_CVAR_CH4_NETMOD": "ofi", "FI_PROVIDER": "tcp"}
REAL = {"GALA_MPI_ENV": str(ENVIRONMENT), **OVER_UCX}
QUICK = ("--preset", "cartpole", "--total-steps", "2_000")
ENDLESS = ("--preset", "cartpole", "--total-steps", "1_000_000_000", "--progress-every-s", "1")
ENDLESS += ("--simulators", "1", "--wrapper", "slow:all_slow")
# A user's scancel, between a job's question how it stands and its wish to be queued again.
CANCELLED_MEANWHILE = """
scontrol() {
    if [[ "$1" == requeue && -e cancelled ]]; then scancel "$SLURM_JOB_ID"; fi
    command scontrol "$@"
}
"""
# The site's settings take so long that the job is told of its limit before it trains.
TOLD_EARLY = """
scancel --batch --signal=USR1 "$SLURM_JOB_ID"
while [[ -z "$warned" ]]; do pause 0.1; done
"""
# Rank 1 is killed before it comes to MPI. After a SIGKILL, srun drops the output that is still under way when the last
# task ends. So the task of rank 0 outlasts its program, until all that this has said is in the job's log.
KILLED_EARLY = """#!/bin/sh
if [ "$1" != train ]; then exec "$GALA_MPI_ENV/bin/gala-mpi" "$@"; fi
if [ "$SLURM_PROCID" = 1 ]; then kill -KILL $$; fi
"$GALA_MPI_ENV/bin/gala-mpi" "$@"
code=$? last="rank 0 of step $SLURM_STEP_ID has ended"
echo "$last" >&2
for _ in $(seq 600); do if grep -qF "$last" logs/*.log; then break; fi; sleep 0.1; done
exit $code
"""

pytestmark = [
    pytest.mark.job,
    pytest.mark.skipif(not (ENVIRONMENT / "bin" / "mpirun").exists(), reason="the environment brings no mpirun"),
]


@pytest.fixture(scope="session")
def slurm() -> Iterator[Slurm]:
    with contextlib.ExitStack() as stack:
        try:
            made = stack.enter_context(Slurm(forks(str(ENVIRONMENT / "bin" / "python")).environment))
        except SlurmUnavailable as error:
            if os.environ.get("GALA_MPI_REQUIRE_SLURM"):
                pytest.fail(f"a Slurm is required: {error}")
            pytest.skip(f"no Slurm: {error}")
        made.environment["PYTHONPATH"] = str(SUPPORT / "programs")
        made.environment |= OVER_LIBFABRIC
        yield made


@pytest.fixture
def site(slurm: Slurm, tmp_path: Path) -> Iterator[SlurmSite]:
    made = SlurmSite(slurm, tmp_path)
    try:
        yield made
    finally:
        made.close()


def forked_by(mpi: Mpi) -> dict[str, str]:
    """The variables of a job whose forked ranks use this library."""
    return {**dict(mpi.environment), "GALA_MPI_ENV": str(forks(mpi.python).environment)}


def installed(once: Once) -> Path:
    """An environment with the package's wheel: the one in the folder GALA_MPI_DIST, or else a new one."""
    [wheel] = Path(os.environ.get("GALA_MPI_DIST") or once("wheel", wheels.build)).glob("*.whl")
    return once("installed", lambda folder: wheels.install(wheel, folder))


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_template_from_an_installed_wheel_trains_over_two_nodes(
    site: SlurmSite, launcher: str, once: Once, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From an empty folder, with no edit and no variable that names the environment."""
    environment = installed(once)
    for name in ("GALA_MPI_ENV", "PYTHONPATH"):
        monkeypatch.delitem(site.slurm.environment, name)
    site.folder /= "empty"
    site.slurm.run(str(environment / "bin" / "gala-mpi"), "jobs", "init", str(site.folder))
    job = site.train(*QUICK, GALA_MPI_LAUNCHER=launcher)
    assert site.ends(job) == 0
    log = site.log(job)
    assert f", gala-mpi {job}, restart 0\n" in log and "job: 2 ranks of 1 core(s) on n[1-2]\n" in log
    assert "2 ranks x 8 simulators" in log and read_status(site.run(job)).code == 0


def test_open_mpi_trains_by_its_own_launcher_and_by_srun(site: SlurmSite, mpis: dict[str, Mpi]) -> None:
    """Slurm's PMIx serves one of this Slurm's two nodes only, as both are one host."""
    env = {**dict(mpis["openmpi"].environment), "GALA_MPI_ENV": str(SECOND_ENV)}
    jobs = {
        "mpirun -n 2 --enable-recovery": site.train(*QUICK, **env),
        "srun --mpi=pmix": site.train(*QUICK, nodes=ONE_NODE, GALA_MPI_LAUNCHER="srun", **env),
    }
    for command, job in jobs.items():
        assert site.ends(job) == 0
        assert f"started by: {command}" in site.log(job) and "2 ranks x 8 simulators" in site.log(job)


def test_a_job_goes_on_after_its_limit_and_after_a_requeue_and_ends_when_it_is_cancelled(site: SlurmSite) -> None:
    slurm = site.slurm
    with (site.folder / "jobs" / "env.sh").open("a") as site_settings:
        site_settings.write(CANCELLED_MEANWHILE)
    job = site.train(*ENDLESS, **REAL)
    site.says(job, "steps/s")
    # Its limit is near.
    slurm.warn(job)
    site.says(job, "job: resumes later: requeued. Slurm calls that CANCELLED ... DUE TO JOB REQUEUE")
    site.says(job, "resumes from")
    assert ", restart 1\n" in site.log(job)
    # Killed ranks leave their files in /dev/shm; both nodes are the same again.
    for pid in site.ranks(job):
        os.kill(pid, signal.SIGKILL)
    slurm.run("scontrol", "requeue", str(job))
    site.says(job, "resumes from", 2)
    # A user's scancel is the last word, though it comes as the job, told of its limit, asks to be queued again.
    (site.folder / "cancelled").touch()
    slurm.warn(job)
    site.ends(job)
    assert slurm.fact(job, "JobState") == "CANCELLED"
    assert read_status(site.run(job)).code == 75 and site.log(job).count("resumes later: requeued") == 2


def test_a_job_that_comes_no_further_is_not_begun_for_ever(site: SlurmSite) -> None:
    with (site.folder / "jobs" / "env.sh").open("a") as site_settings:
        site_settings.write(TOLD_EARLY)
    job = site.train(*ENDLESS, nodes=ONE_NODE)
    assert site.ends(job) == 75
    log = site.log(job)
    assert "restart 2\n" in log and "the last 3 starts made no progress beyond 0 steps: giving up" in log
    assert log.count("resumes later: requeued") == 2 and site.slurm.fact(job, "Restarts") == "2"


def test_slurm_itself_tells_a_job_of_its_limit(site: SlurmSite) -> None:
    job = site.train(*ENDLESS, nodes=ONE_NODE)
    site.says(job, "steps/s")
    # With this limit it has come to the last five minutes. Its next start has too little time.
    site.slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=5")
    site.says(job, "resumes later: requeued")
    assert read_status(site.run(job)).state == "stopped by a signal"
    assert site.ends(job) == 2 and "time limit: 00:05:00 is too short" in site.log(job)


@pytest.mark.cases_not_in_ci(launcher=["mpirun"])
@pytest.mark.parametrize(("launcher", "told"), [("srun", ["--signal=USR1"]), ("mpirun", ["--batch", "--signal=TERM"])])
def test_a_job_that_a_user_tells_to_end_ends_in_order(site: SlurmSite, launcher: str, told: list[str]) -> None:
    """scancel alone gives the ranks no time."""
    job = site.train(*ENDLESS, GALA_MPI_LAUNCHER=launcher, **REAL)
    site.says(job, "steps/s")
    site.slurm.run("scancel", *told, str(job))
    assert site.ends(job) == 75
    assert "stopped (SIG" in site.log(job) and read_status(site.run(job)).state == "stopped by a signal"


@pytest.mark.cases_not_in_ci(started_by=["mpirun", "mpirun of Open MPI"])
@pytest.mark.parametrize("started_by", ["srun", "mpirun", "mpirun of Open MPI"])
def test_a_job_that_is_preempted_goes_on_later(
    site: SlurmSite, request: pytest.FixtureRequest, started_by: str
) -> None:
    slurm, env = site.slurm, {"GALA_MPI_LAUNCHER": started_by.partition(" ")[0]}
    if "Open MPI" in started_by:
        env |= forked_by(request.getfixturevalue("mpis")["openmpi"])
    elif started_by == "srun":
        env |= REAL
    job = site.train(*ENDLESS, "--wrapper", "slow:slow_to_stop", **env)
    site.says(job, "steps/s")
    urgent = site.submit("--partition=urgent", "--nodes=2", "--exclusive", "--output=/dev/null", "--wrap=sleep 1")
    site.says(job, "resumes later: requeued")
    assert slurm.exit_code(urgent) == 0
    # By checkpoints that the ranks have written when they were told. They had the time to end in order.
    site.says(job, "resumes from")
    assert "stopped (SIG" in site.log(job) and "did not exit cleanly" not in site.log(job), site.log(job)
    assert re.search(r"resumes from [1-9]", site.log(job)), site.log(job)


@pytest.mark.cases_not_in_ci(launcher=["mpirun"])
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_a_job_that_slurm_preempts_for_good_queues_itself_again(site: SlurmSite, launcher: str) -> None:
    """Where an mpirun has started the ranks of one node, Slurm tells them when the time of grace is over."""
    job = site.train(*ENDLESS, nodes=("--partition=cheap", *ONE_NODE), GALA_MPI_LAUNCHER=launcher)
    site.says(job, "steps/s")
    urgent = site.submit("--partition=urgent", "--nodes=2", "--exclusive", "--output=/dev/null", "--wrap=sleep 1")
    site.says(job, "resumes later: requeued")
    assert site.slurm.exit_code(urgent) == 0
    site.says(job, "resumes from")


@pytest.mark.cases_not_in_ci(launcher=["mpirun"])
@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_the_survivors_of_a_killed_rank_tell_the_jobs_code(site: SlurmSite, launcher: str) -> None:
    limits = ("--neighbour-timeout-s", "6", "--time-limit-s", "25")
    job = site.train(
        *ENDLESS, *limits, nodes=("--nodes=1", "--ntasks=3", "--mem-per-cpu=1G"), GALA_MPI_LAUNCHER=launcher
    )
    site.says(job, "steps/s")
    os.kill(site.ranks(job)[2], signal.SIGKILL)
    assert site.ends(job) == 3
    assert "lost: rank 2" in site.log(job)


def test_where_all_ranks_end_with_one_the_job_begins_them_again(site: SlurmSite, mpis: dict[str, Mpi]) -> None:
    """As Slurm has it with PMIx."""
    env = forked_by(mpis["openmpi"])
    job = site.train(*ENDLESS, "--checkpoint-every-s", "1", nodes=ONE_NODE, GALA_MPI_LAUNCHER="srun", **env)
    site.says(job, "steps/s", 2)
    os.kill(site.ranks(job)[1], signal.SIGKILL)
    site.says(job, "resuming from its checkpoints")
    site.says(job, "checkpoints of updates")
    assert site.slurm.fact(job, "Restarts") == "0"


def test_a_rank_that_is_killed_before_mpi_starts_does_not_hold_the_allocation(site: SlurmSite) -> None:
    program = site.folder / "bin" / "gala-mpi"
    program.parent.mkdir()
    program.write_text(KILLED_EARLY)
    program.chmod(0o755)
    with (site.folder / "jobs" / "env.sh").open("a") as site_settings:
        site_settings.write('environment="" PATH="$PWD/bin:$GALA_MPI_ENV/bin:$PATH"\n')
    # Over UCX, rank 0 may fail or hang by its own stray bytes, before it comes to wait for rank 1.
    job = site.train(*QUICK, GALA_MPI_LAUNCHER="srun", GALA_MPI_START_TIMEOUT_S="5", **REAL | OVER_LIBFABRIC)
    assert site.ends(job) != 0
    # A rank may be killed by chance, so there are three starts.
    assert site.log(job).count("error: MPI has not started within 5 s") == 3


def test_ranks_that_outlive_their_nodes_daemon_keep_the_run_until_they_end(site: SlurmSite) -> None:
    slurm = site.slurm
    job = site.train(*ENDLESS, nodes=("--nodelist=n2", *ONE_NODE), **REAL)
    site.says(job, "steps/s")
    ranks = site.ranks(job)
    slurm.script("kill-node", "n2")
    try:
        # The node is down, and the job begins again on the other, if it is let.
        slurm.mark_down("n2")
        wait_for(lambda: slurm.fact(job, "JobState") == "PENDING", "the job is in the queue again")
        slurm.run("scontrol", "update", f"JobId={job}", "ReqNodeList=n1")
        site.says(job, "another job is still using")
        assert site.ranks(job) == ranks and read_status(site.run(job)).segment == 0
    finally:
        slurm.script("start-node", "n2")
    for pid in ranks:
        os.kill(pid, signal.SIGKILL)
    site.says(job, "resumes from")
    assert not set(site.ranks(job)) & set(ranks) and read_status(site.run(job)).segment == 1


def test_a_job_that_loses_one_of_its_nodes_goes_on_when_it_is_back(site: SlurmSite, mpis: dict[str, Mpi]) -> None:
    """Open MPI tells the other ranks to end. Slurm finds the dead node later."""
    slurm, env = site.slurm, forked_by(mpis["openmpi"])
    job = site.train(*ENDLESS, **env)
    site.says(job, "steps/s", 2)
    slurm.kill_node("n2", whole=True)
    try:
        site.says(job, "resuming from its checkpoints")
        wait_for(lambda: slurm.fact(job, "JobState") == "PENDING", "the job is in the queue again")
    finally:
        slurm.script("start-node", "n2")
    site.says(job, "checkpoints of updates")
    assert ", restart 1\n" in site.log(job)


@pytest.mark.not_in_ci
def test_a_job_goes_on_where_a_dead_node_is_back_before_slurm_has_missed_it(site, mpis):
    slurm = site.slurm
    with (site.folder / "jobs" / "env.sh").open("a") as settings:
        settings.write("dead_node_s=5\n")
    job = site.train(*ENDLESS, **forked_by(mpis["openmpi"]))
    site.says(job, "steps/s", 2)
    slurm.kill_node("n2", whole=True)
    slurm.script("start-node", "n2")
    site.says(job, "checkpoints of updates")
    assert slurm.fact(job, "Restarts") == "0"


def test_a_job_whose_node_dies_goes_on_on_another(site: SlurmSite) -> None:
    slurm = site.slurm
    job = site.train(*ENDLESS, "--checkpoint-every-s", "1", nodes=("--nodelist=n2", *ONE_NODE), **REAL)
    site.says(job, "steps/s", 2)
    slurm.kill_node("n2", whole=True)
    try:
        slurm.mark_down("n2")
        wait_for(lambda: slurm.fact(job, "JobState") == "PENDING", "the job is in the queue again")
        slurm.run("scontrol", "update", f"JobId={job}", "ReqNodeList=n1")
        site.says(job, "checkpoints of updates")
        assert ", restart 1\n" in site.log(job) and slurm.fact(job, "NodeList") == "n1"
    finally:
        slurm.script("start-node", "n2")


def test_where_a_job_may_not_queue_itself_again_it_submits_itself_or_says_how_to_go_on(site: SlurmSite) -> None:
    slurm = site.slurm
    job = site.train(*ENDLESS, nodes=("--no-requeue", *TWO_NODES))
    site.says(job, "steps/s")
    slurm.warn(job)
    assert site.ends(job) == 75
    assert "set GALA_MPI_AGAIN=resubmit" in site.log(job)
    out = {"GALA_MPI_OUT": str(site.run(job)), "GALA_MPI_AGAIN": "resubmit"}
    options = ("--no-requeue", *TWO_NODES[:2], "--mem-per-cpu=1536", "--gpus-per-node=1", "--time=1-00:00:00")
    again = site.train(*ENDLESS, nodes=options, **out)
    site.says(again, "resumes from")
    slurm.warn(again)
    assert site.ends(again) == 75
    assert "Submitted batch job" in site.log(again), site.log(again)
    last = int(site.log(again).partition("Submitted batch job")[2].split()[0])
    site.says(last, "resumes from")
    assert slurm.fact(last, "NumNodes") == "2" and slurm.fact(last, "TimeLimit") == "1-00:00:00"
    assert slurm.fact(last, "NtasksPerN:B:S:C").startswith("1:")
    assert slurm.fact(last, "MinMemoryCPU") == "1.50G" and slurm.fact(last, "TresPerNode").endswith("gpu:1")
    slurm.run("scancel", str(last))


@pytest.mark.cases_not_in_ci(options=["--mem=0 --gpus-per-task=1", "--mem-per-gpu=2G --gpus=1"])
@pytest.mark.parametrize(
    "options", ["--mem=1536 --gres=gpu:1", "--mem=0 --gpus-per-task=1", "--mem-per-gpu=2G --gpus=1"]
)
def test_a_chain_of_jobs_keeps_the_requests_of_the_command_line(site: SlurmSite, options: str) -> None:
    """The jobs do nothing but submit their successors."""
    header = "#!/bin/bash\n#SBATCH --output=/dev/null\nsource jobs/job.sh\n"
    steps = "find_the_ranks; ask; echo $about_job >> shown; (($(wc -l < shown) < 3)) && resubmit\n"
    (site.folder / "chain").write_text(header + steps)
    variables = {"here": "jobs", "cores": "1", "out": "run", "idle": "0", "held": "0", "older": "0", "idle_at": "0"}
    site.submit("--ntasks=1", "--time=20", *options.split(), "chain", **variables)
    shown = site.folder / "shown"
    wait_for(lambda: shown.exists() and shown.read_text().count("\n") == 3, "the third job")
    first, *later = (re.findall(r"(?:MinMemory|MemPer|TresPer)\S+", job) for job in shown.read_text().splitlines())
    assert len(first) >= 2 and later == [first, first]


def test_agents_that_share_a_gpu_begin_once_mps_is_there(site: SlurmSite) -> None:
    """By a stand-in for NVIDIA's daemon; the ranks find that there is no GPU."""
    (site.folder / "bin").mkdir()
    shutil.copy(MPS, site.folder / "bin")
    with (site.folder / "jobs" / "env.sh").open("a") as site_settings:
        site_settings.write('PATH="$PWD/bin:$PATH"\n')
    job = site.submit(*ONE_NODE, "--cpus-per-task=1", "jobs/train-gpu.sbatch", *QUICK)
    assert site.ends(job) == 2
    log = site.log(job)
    assert log.index("job: MPS runs on n") < log.index("gala-mpi: error: --device: ")
    assert not Path(f"/tmp/mps-{job}-0").exists()
    wait_for(lambda: not Path("/proc", (site.folder / "bin" / "mps-daemon").read_text().strip()).exists(), "its end")


def test_an_array_has_a_seed_a_folder_and_a_log_for_each_member(site: SlurmSite) -> None:
    slurm = site.slurm
    job = site.submit(*ONE_NODE, "--array=1-2", "jobs/array.sbatch", *QUICK)
    folder = site.folder / "runs" / f"array-{job}"
    wait_for(lambda: not slurm.run("squeue", "--noheader", f"--jobs={job}", check=False).strip(), "the array's end")
    for member in "12":
        assert f"\nseed = {member}\n" in (folder / member / "config.toml").read_text()
        assert (site.folder / "logs" / f"array-{job}-{member}.log").exists()
        assert read_status(folder / member).code == 0
    # A member that failed, alone, by the line of a file.
    shutil.rmtree(folder / "2")
    (site.folder / "members.txt").write_text("--seed 7\n--seed 8\n")
    env = {"GALA_MPI_OUT": str(folder), "GALA_MPI_MEMBERS": "members.txt"}
    assert slurm.exit_code(site.submit(*ONE_NODE, "--array=2", "jobs/array.sbatch", *QUICK, **env)) == 0
    assert "\nseed = 8\n" in (folder / "2" / "config.toml").read_text()
    # One job for all would be the same run over again.
    refused = site.submit(*ONE_NODE, "--array=1", "jobs/train.sbatch", *QUICK)
    assert slurm.exit_code(refused) == 2 and "use jobs/array.sbatch" in site.log(refused)


@pytest.mark.slow
def test_a_study_runs_as_an_array_and_its_last_member_writes_the_results(site: SlurmSite) -> None:
    slurm = site.slurm
    (site.folder / "my study.toml").write_text(
        'games = ["CartPole-v1"]\nseeds = [1]\nranks = 2\nevaluation = { episodes = 2 }\n'
        'train = { preset = "cartpole", total_steps = 2000 }\n'
        '[methods.own]\npreset = "cartpole-ppo"\n'
        'algorithm = "auxiliary_loss:RewardPrediction"\nmixing = "damped_mixing:Damped"\n'
        '[methods."it\'s all-reduce"]\nexchange = "allreduce"\n'
    )
    for name in ("auxiliary_loss.py", "damped_mixing.py"):
        shutil.copy(ROOT / "examples" / name, site.folder)
    dry_run = (str(ENVIRONMENT / "bin" / "gala-mpi"), "study", "my study.toml", "--dry-run")
    sbatch, *words = shlex.split(slurm.run(*dry_run, cwd=site.folder).splitlines()[-1])
    assert (sbatch, words[:2]) == ("sbatch", ["--array=1-2", "--ntasks=2"])
    refused = site.submit("--time=20", "--mem-per-cpu=1G", "--array=1", "--ntasks=1", *words[2:])
    assert slurm.exit_code(refused) == 2 and "has 2 ranks, not 1" in site.log(refused)
    job = site.submit("--time=20", "--mem-per-cpu=1G", *words)
    wait_for(lambda: not slurm.run("squeue", "--noheader", f"--jobs={job}", check=False).strip(), "the array's end")
    logs = "".join(path.read_text() for path in sorted((site.folder / "logs").iterdir()))
    assert slurm.run(*dry_run, cwd=site.folder).endswith("2 runs: 2 done\n"), logs
    results = site.folder / "runs" / "my study" / "results"
    assert "it's all-reduce |" in (results / "compare.md").read_text() and (results / "curves-time.png").exists()
    (own,) = results.parent.glob("own/*/seed-1/config.toml")
    assert "auxiliary_loss:RewardPrediction" in own.read_text() and "damped_mixing:Damped" in own.read_text()


def test_a_member_of_an_array_that_is_told_goes_on_alone(site: SlurmSite) -> None:
    """The last member has the number of the whole array."""
    slurm = site.slurm
    job = site.submit(*ONE_NODE, "--array=1-2", "jobs/array.sbatch", *ENDLESS)
    logs = {member: site.folder / "logs" / f"array-{job}-{member}.log" for member in (1, 2)}

    def says(member: int, text: str) -> None:
        wait_for(lambda: logs[member].exists() and text in logs[member].read_text(), f"{text} of member {member}")

    for member in logs:
        says(member, "steps/s")
    slurm.run("scancel", "--batch", "--signal=USR1", f"{job}_2")
    says(2, "resumes later: requeued")
    says(2, "resumes from")
    assert "restart 1" not in logs[1].read_text() and "queue" not in logs[1].read_text()
    slurm.run("scancel", str(job))


@pytest.mark.not_in_ci
def test_a_comparison_that_is_told_goes_on_where_it_was(site: SlurmSite) -> None:
    slurm = site.slurm
    budget = ("--preset", "cartpole", "--total-steps", "2_000", "--simulators", "1", "--wrapper", "slow:held")
    (site.folder / "hold").touch()
    job = site.submit(*ONE_NODE, "jobs/compare.sbatch", *budget)
    folder = site.folder / "runs" / f"compare-{job}"
    wait_for(lambda: list(folder.glob("allreduce/checkpoints/rank-00001/segment-0-*")), "the second run")
    (site.folder / "hold").unlink()
    slurm.warn(job)
    site.says(job, "resumes later: requeued")
    assert site.ends(job) == 0
    assert "gossip: has ended already" in site.log(job)
    found = {exchange: read_status(folder / exchange) for exchange in ("gossip", "allreduce", "none")}
    assert {one.code for one in found.values()} == {0} and found["allreduce"].segment == 1
    assert (folder / "learning-curve.png").stat().st_size


def test_the_doctor_ends(site: SlurmSite) -> None:
    doctor = site.submit(*ONE_NODE, "jobs/doctor.sbatch", "--out", ".")
    # More ranks than cores, here, is one that fails.
    assert site.ends(doctor) in (0, 1)
    assert "gala-mpi doctor: 2 rank(s)" in site.log(doctor)


def test_what_cannot_be_is_told_in_a_line_with_exit_code_2(site: SlurmSite) -> None:
    wrong = {
        "time limit: 00:05:00 is too short; request at least 10 minutes": site.train(
            *QUICK, nodes=("--time=5", *ONE_NODE[:3])
        ),
        "each is a run of its own": site.train(*QUICK, GALA_MPI_LAUNCHER="srun", GALA_MPI_PMI="none"),
        "nothing-here: not found": site.train(*QUICK, GALA_MPI_LAUNCHER="nothing-here"),
        "is not a virtual environment": site.train(*QUICK, GALA_MPI_ENV=str(site.folder)),
        "--out: invalid value '/proc/run'; expected a folder that can be written": site.train(
            *QUICK, GALA_MPI_OUT="/proc/run"
        ),
    }
    # Slurm itself cannot write such a log.
    without = site.train(*QUICK, nodes=("--output=logs/of/jobs/%j.log", *ONE_NODE))
    assert site.ends(without) == -53 and site.slurm.fact(without, "Reason") == "JobLaunchFailure"
    for line, job in wrong.items():
        assert site.ends(job) == 2
        assert site.log(job).count(line) == 1, site.log(job)
    assert not (site.folder / "runs").exists()


@contextlib.contextmanager
def mounted(folder: Path, *commands: str) -> Iterator[Path]:
    """A folder that is mounted by these commands, as long as the block lasts."""
    folder.mkdir()
    give_up = pytest.fail if os.environ.get("GALA_MPI_REQUIRE_SLURM") else pytest.skip
    try:
        for command in commands:
            done = subprocess.run(["mount", *command.split(), str(folder)], capture_output=True, text=True, check=False)
            if done.returncode:
                give_up(f"no right to mount: {done.stderr}")
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], capture_output=True, check=False)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 8 MB, for the folder of a run."""
    with mounted(tmp_path / "scratch", "-t tmpfs -o size=8m none") as folder:
        yield folder


def test_a_job_goes_on_though_its_folder_is_read_only(site: SlurmSite, tmp_path: Path) -> None:
    """It cannot note how often it was begun: its ranks would meet what those before them have left in /dev/shm."""
    with mounted(tmp_path / "read-only", f"--bind {tmp_path}", "-o remount,bind,ro") as folder:
        site.folder = folder
        nodes = (f"--output={tmp_path}/logs/%x-%j.log", *ONE_NODE)
        job = site.train(*ENDLESS, nodes=nodes, GALA_MPI_OUT=str(tmp_path / "run"), GALA_MPI_LAUNCHER="srun")
        site.says(job, "steps/s")
        # Killed ranks cannot take away what they have there.
        for pid in site.ranks(job):
            os.kill(pid, signal.SIGKILL)
        site.slurm.run("scontrol", "requeue", str(job))
        site.says(job, "checkpoints of updates")
        assert "restart 1" in site.log(job)


def fill(path: Path) -> None:
    """Let a file take all room of its disk."""
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def test_a_full_disk_is_told_and_ends_no_job_before_its_time(site: SlurmSite, small_disk: Path) -> None:
    """What it could not write it would lose again: it is not queued again by itself."""
    out = {"GALA_MPI_OUT": str(small_disk / "run")}
    job = site.train(*ENDLESS, "--checkpoint-every-s", "1", nodes=ONE_NODE, **out)
    site.says(job, "steps/s")
    fill(small_disk / "others")
    site.says(job, "written")
    said = site.log(job).count("steps/s")
    site.says(job, "steps/s", said + 3)
    site.slurm.warn(job)
    assert site.ends(job) == 5
    assert "resumes later: requeued" not in site.log(job)
    # With room again it goes on.
    (small_disk / "others").unlink()
    again = site.train(*ENDLESS, nodes=ONE_NODE, **out)
    site.says(again, "resumes from")
    site.slurm.run("scancel", "--signal=USR1", str(again))
    assert site.ends(again) == 75


@pytest.mark.not_in_ci
def test_a_full_disk_of_the_log_costs_words_alone(site: SlurmSite, small_disk: Path) -> None:
    """Neither the script nor MPICH's mpirun ends for it, and the job goes on after its limit."""
    log = small_disk / "%j.log"
    job = site.train(*ENDLESS, nodes=(f"--output={log}", *ONE_NODE), GALA_MPI_LAUNCHER="mpirun")
    log = small_disk / f"{job}.log"
    wait_for(lambda: log.exists() and "steps/s" in log.read_text(), "the first words")
    fill(log)
    ranks = site.ranks(job)
    site.slurm.warn(job)
    wait_for(lambda: read_status(site.run(job)).code == 75, "the end of the ranks")
    wait_for(lambda: set(site.ranks(job)) - set(ranks), "the ranks of the next start")
    log.write_text("")
    wait_for(lambda: "steps/s" in log.read_text(), "words again")


def test_a_disk_that_is_full_from_the_first_is_told_in_a_line(site: SlurmSite, small_disk: Path) -> None:
    fill(small_disk / "others")
    job = site.train(*QUICK, nodes=ONE_NODE, GALA_MPI_OUT=str(small_disk / "run"))
    assert site.ends(job) == 2
    assert site.log(job).count("gala-mpi: error: --out:") == 1 and "/scratch/run" in site.log(job)


def test_a_solver_built_from_the_installed_library_trains_by_multi_prog(site: SlurmSite, once: Once) -> None:
    program = installed(once) / "bin" / "gala-mpi"
    library = Path(site.slurm.run(str(program), "--solver-dir").strip())
    assert ROOT not in library.parents and len([*library.glob("*.f90"), *library.glob("*.cmake")]) == 2
    sources = [SUPPORT / "probe.c", *library.glob("*.c")]
    wheels.run(ENVIRONMENT / "bin" / "mpicc", "-DWITH_MPI", f"-I{library}", *sources, "-o", site.folder / "probe")
    # The solver may come first.
    (site.folder / "both.conf").write_text(f"0-1 ./probe\n2 {program} train --algo ppo --total-steps 64 --out run\n")
    srun = ("srun", "--mpi=pmi2", "--nodes=2", "-n", "3", "--overcommit", "--mem-per-cpu=1G")
    assert "finished: 64 steps" in site.slurm.run(*srun, "--multi-prog", "both.conf", cwd=site.folder)
    assert len((site.folder / "run" / "simulators" / "00000" / "closed").read_text().split()) == 2


def with_solver(site: SlurmSite, mpi: Mpi, *options: str, **env: str) -> int:
    """Two learners and three instances of two ranks of the probe, whose path has a space, on two nodes."""
    (folder := site.folder / "my solver").mkdir(exist_ok=True)
    sizes = ("--nodes=2", "--ntasks-per-node=4", "--mem-per-cpu=500M", "--time=20", "--job-name=gala-mpi")
    arguments = ("--algorithm=ppo", "--rollout-steps=8", "--eval-every=1000", "--eval-episodes=2")
    arguments += ("--progress-every-s=1", *options)
    env = {**dict(mpi.environment), "GALA_MPI_ENV": str(Path(mpi.python).parents[1]), "GALA_MPI_LEARNERS": "2", **env}
    env |= OVER_UCX
    return site.submit(*sizes, "jobs/train-solver.sbatch", *arguments, "--", compile_probe(folder, mpi), **env)


@pytest.mark.cases_not_in_ci(launcher=["mpirun"])
@pytest.mark.parametrize(("library", "launcher"), [("mpich", "srun"), ("mpich", "mpirun"), ("openmpi", "mpirun")])
def test_a_job_with_an_mpi_solver_evaluates_and_goes_on_after_its_limit(
    site: SlurmSite, mpis: dict[str, Mpi], library: str, launcher: str
) -> None:
    job = with_solver(site, mpis[library], GALA_MPI_LAUNCHER=launcher)
    site.says(job, "steps/s")
    wait_for(lambda: len(noted(site.run(job), "stepping")) == 3, "steps of training and of an evaluation")
    site.slurm.warn(job)
    site.says(job, "resumes later: requeued")
    assert read_status(site.run(job)).code == 75 and len(noted(site.run(job), "closed")) == 3, site.log(job)
    site.says(job, "resumes from")
    assert re.search(r"resumes from [1-9]", site.log(job)), site.log(job)


def test_a_job_whose_mpi_solver_is_killed_starts_all_ranks_again(site: SlurmSite, mpich: Mpi) -> None:
    job = with_solver(site, mpich, "--checkpoint-every-s=1")
    site.says(job, "steps/s")
    wait_for(lambda: len({path.parent for path in site.run(job).rglob("*.safetensors")}) >= 2, "checkpoints")
    os.kill(noted(site.run(job), "pids")[1][0], signal.SIGKILL)
    site.says(job, "resumes from")
    assert "restart 1" not in site.log(job)


def test_ranks_that_stop_in_order_for_srun_start_again_but_not_for_a_user(site: SlurmSite, mpich: Mpi) -> None:
    """When a solver's rank dies, srun first sends SIGTERM to all. Learners that do not wait for that rank obey it."""
    job = with_solver(site, mpich)
    site.says(job, "steps/s")
    site.slurm.run("scancel", "--signal=TERM", str(job))
    site.says(job, "resumes from")
    wait_for(lambda: "steps/s" in site.log(job).partition("resumes from")[2], "the second start's progress")
    site.slurm.run("scancel", "--signal=USR1", str(job))
    assert site.ends(job) == 75
    found = read_status(site.run(job))
    assert (found.segment, found.signal) == (1, signal.SIGUSR1), site.log(job)


@pytest.mark.not_in_ci
def test_a_job_with_an_mpi_solver_ends_with_the_code_of_its_run(site: SlurmSite, mpich: Mpi) -> None:
    assert site.ends(job := with_solver(site, mpich, "--total-steps=64")) == 0, site.log(job)
    assert site.ends(job := with_solver(site, mpich, GALA_MPI_LEARNERS="5")) == 2
    assert "GALA_MPI_LEARNERS" in site.log(job)
    for arguments in ((), ("--",), ("--", "./missing")):
        assert site.ends(job := site.submit(*ONE_NODE, "jobs/train-solver.sbatch", *arguments)) == 2
        assert "solver" in site.log(job).splitlines()[-1]
