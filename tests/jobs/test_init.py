"""`gala-mpi jobs init`, and the templates that users have copied from releases."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import ROOT, finish, forks
from job_scripts import CARTPOLE, SLURM, command, stand_ins, start

from gala_mpi.diagnostics.status import status_of
from gala_mpi.errors import UsageError
from gala_mpi.train.jobs.command import report


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def unpack(release, folder):
    subprocess.run(["tar", "xf", Path(__file__).with_name("released") / f"{release}.tar.gz", "-C", folder], check=True)


@pytest.mark.parametrize("given", ["new/my site", "new/my site/jobs/"])
def test_all_templates_and_a_log_folder_are_written(given, tmp_path):
    site = tmp_path / "new" / "my site"
    assert f"cd '{site}'\n" in report(["init", f"{tmp_path}/{given}"])
    assert contents(site / "jobs") | {"env.sh": b""} == contents(ROOT / "jobs") | {"env.sh": b""}
    assert (site / "logs").is_dir() and os.access(site / "jobs" / "pbs-rsh.sh", os.X_OK)


def test_edits_and_links_are_kept_and_named(tmp_path):
    jobs = tmp_path / "jobs"
    assert "different" not in report(["init", str(tmp_path)])
    (jobs / "env.sh").write_text("mine")
    (jobs / "job.sh").unlink()
    (jobs / "train.pbs").unlink()
    (jobs / "train.pbs").symlink_to(tmp_path / "absent")
    said = report(["init", str(tmp_path)])
    assert "wrote 1 of" in said and ": env.sh, train.pbs\n" in said
    assert (jobs / "env.sh").read_text() == "mine" and (jobs / "job.sh").exists() and not (jobs / "train.pbs").exists()


@pytest.mark.parametrize("kind", ["venv", "conda", "image"])
def test_jobs_use_the_environment_that_wrote_them(kind, tmp_path, monkeypatch):
    prefix = """/it's "my" $(env) }`x`"""
    monkeypatch.setattr(sys, "prefix", sys.base_prefix if kind == "conda" else prefix)
    if kind == "image":
        monkeypatch.setenv("APPTAINER_CONTAINER", "gala-mpi.sif")
    report(["init", str(tmp_path)])
    show = 'source jobs/env.sh; echo "$environment"'
    said = subprocess.check_output(
        ["bash", "-c", f"{show}; GALA_MPI_ENV=other; {show}"], cwd=tmp_path, env={}, text=True
    )
    assert said.splitlines() == [prefix if kind == "venv" else "", "other"]


@pytest.mark.parametrize("args", [[], ["init"], ["new", "a"], ["init", ""], ["init", "--force"], ["init", "file"]])
def test_bad_arguments_write_nothing(args, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    with pytest.raises(UsageError, match="DIR"):
        report(args)
    assert contents(tmp_path) == {"file": b""}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("release", "updated"),
    [("58a1182", False), ("58a1182", True), ("95fbe65", False), ("899859e", False), ("edaacd01", False)],
)
def test_templates_of_a_release_still_train(release, updated, mpich, tmp_path):
    unpack(release, tmp_path)
    if updated:
        (tmp_path / "jobs" / "job.sh").unlink()
    report(["init", str(tmp_path)])
    given = {**SLURM, "SLURM_NTASKS": "1", "SLURM_SUBMIT_DIR": str(tmp_path)}
    script, environment = tmp_path / "jobs" / "train.sbatch", forks(mpich.python).environment
    ended = finish(
        start(tmp_path, *CARTPOLE, "--total-steps=500", script=script, environment=environment, given=given), 60
    )
    assert ended.returncode == 0 and status_of(tmp_path / "run").steps >= 500, ended


def test_a_queued_job_keeps_its_count_of_starts_when_the_scripts_are_updated(tmp_path):
    unpack("58a1182", tmp_path)
    environment = stand_ins(tmp_path)
    command(environment, "mpirun", "kill -USR1 $PPID; exec sleep 60")
    for restart, scripts in enumerate([tmp_path, tmp_path, ROOT]):
        given = {**SLURM, "SLURM_RESTART_COUNT": str(restart), "SLURM_SUBMIT_DIR": str(scripts)}
        ended = finish(start(tmp_path, environment=environment, given=given), 60)
    assert "the last 3 starts made no progress" in ended.stdout, ended
