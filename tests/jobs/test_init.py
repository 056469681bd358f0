"""`gala-mpi jobs init`, and what job scripts of another version are told."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import ROOT, finish
from job_scripts import SLURM, stand_ins, start

from gala_mpi.cli.main import run_command


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture
def init(capsys):
    """Writes the templates for a folder, and returns what the command prints."""

    def run(folder):
        assert run_command(["jobs", "init", str(folder)]) == 0
        return capsys.readouterr().out

    return run


@pytest.mark.parametrize("given", ["new/my site", "new/my site/jobs/"])
def test_all_templates_and_a_log_folder_are_written(given, init, tmp_path):
    site = tmp_path / "new" / "my site"
    assert f"cd '{site}'\n" in init(f"{tmp_path}/{given}")
    assert contents(site / "jobs") | {"env.sh": b""} == contents(ROOT / "jobs") | {"env.sh": b""}
    assert (site / "logs").is_dir() and os.access(site / "jobs" / "pbs-rsh.sh", os.X_OK)


def test_edits_and_links_are_kept_and_named(init, tmp_path):
    jobs = tmp_path / "jobs"
    assert "different" not in init(tmp_path)
    (jobs / "env.sh").write_text("mine")
    (jobs / "job.sh").unlink()
    (jobs / "train.pbs").unlink()
    (jobs / "train.pbs").symlink_to(tmp_path / "absent")
    said = init(tmp_path)
    assert "wrote 1 of" in said and ": env.sh, train.pbs\n" in said
    assert (jobs / "env.sh").read_text() == "mine" and (jobs / "job.sh").exists() and not (jobs / "train.pbs").exists()


@pytest.mark.parametrize("kind", ["venv", "conda", "image"])
def test_jobs_use_the_environment_that_wrote_them(kind, init, tmp_path, monkeypatch):
    prefix = """/it's "my" $(env) }`x`"""
    monkeypatch.setattr(sys, "prefix", sys.base_prefix if kind == "conda" else prefix)
    if kind == "image":
        monkeypatch.setenv("APPTAINER_CONTAINER", "gala-mpi.sif")
    init(tmp_path)
    show = 'source jobs/env.sh; echo "$environment"'
    said = subprocess.check_output(
        ["bash", "-c", f"{show}; GALA_MPI_ENV=other; {show}"], cwd=tmp_path, env={}, text=True
    )
    assert said.splitlines() == [prefix if kind == "venv" else "", "other"]


@pytest.mark.parametrize("args", [[], ["init"], ["new", "a"], ["init", ""], ["init", "--force"], ["init", "file"]])
def test_bad_arguments_write_nothing(args, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    assert run_command(["jobs", *args]) == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert contents(tmp_path) == {"file": b""}


def test_scripts_of_another_version_end_with_one_line_before_any_launch(init, tmp_path):
    init(tmp_path)
    script = tmp_path / "jobs" / "retry.sh"
    script.write_text(script.read_text().replace("jobs.retry 2", "jobs.retry 99"))
    given = {**SLURM, "SLURM_SUBMIT_DIR": str(tmp_path)}
    ended = finish(start(tmp_path, environment=stand_ins(tmp_path), given=given), 60)
    assert ended.returncode == 2 and (ended.stdout + ended.stderr).count("rerun gala-mpi jobs init") == 1, ended
    assert "cannot run" not in ended.stdout + ended.stderr and not (tmp_path / "run").exists()
