"""MPI is given a device's memory only where a probe has shown that it sends it rightly. On a stand-in for a GPU."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from conftest import Mpi, told
from device_jobs import GOSSIP, ON_DEVICE, STRESS
from harness.cluster import Cluster

from gala_mpi.gossip.cuda.put_probe import NOT_TRIED, SETTINGS, VARIABLE, check_record

DOCTOR = (ON_DEVICE, "-m", "gala_mpi", "doctor", "--parameters", "100_001")


def probe(mpi: Mpi, size: int, record: Path, *more: str, **env: str) -> subprocess.CompletedProcess[str]:
    return mpi.run(size, *DOCTOR, "--probe-gpu-put", str(record), *more, env=env)


@pytest.mark.cases_not_in_ci(mpi=["openmpi"])
def test_after_a_probe_messages_go_from_the_device_whole(cluster: Cluster, mpi: Mpi, tmp_path: Path) -> None:
    hosts, record = cluster.mpi(mpi), tmp_path / "record"
    done = probe(hosts, 3, record)
    assert done.returncode == 0 and f"{VARIABLE}={record}" in done.stdout, done.stdout + done.stderr
    stress = ("--updates", "300", "--topology", "complete", "--wire", "bfloat16", "--way", "device-put")
    done = hosts.run(3, STRESS, *stress, env={VARIABLE: str(record)})
    assert done.returncode == 0 and told(done)["mixed"] > 30, done.stderr


@pytest.mark.slow
def test_gossip_keeps_its_promises_so_and_the_doctor_tells_the_way(
    cluster: Cluster, one_mpi: Mpi, tmp_path: Path
) -> None:
    """On two hosts of unequal size."""
    hosts, record = cluster.mpi(one_mpi, ranks_per_host=2), tmp_path / "record"
    assert probe(hosts, 3, record).returncode == 0
    done = hosts.run(3, *GOSSIP, "1", "device-put", env={VARIABLE: str(record)})
    assert done.returncode == 0 and done.stdout.count("ok ") == 6, done.stderr
    done = hosts.run(3, *DOCTOR, "--out", str(tmp_path), env={VARIABLE: str(record)})
    assert "2 link(s) can go from the GPU straight to another node" in done.stdout, done.stdout + done.stderr
    # The third host was not tried, and its library would crash.
    untried = {VARIABLE: str(record), "MPI_READS": "nothing"}
    done = cluster.mpi(one_mpi).run(3, STRESS, "--updates", "20", "--way", "background", env=untried)
    assert done.returncode == 0 and done.stderr.count("the probe did not run on") == 1, done.stderr


@pytest.mark.cases_not_in_ci(reads=["once"])
@pytest.mark.parametrize("reads", ["nothing", "once"])
def test_a_library_that_crashes_or_sends_other_bytes_leaves_no_record(
    cluster: Cluster, one_mpi: Mpi, reads: str, tmp_path: Path
) -> None:
    done = probe(cluster.mpi(one_mpi), 2, tmp_path / "record", "--deadline-s", "60", MPI_READS=reads)
    assert done.returncode != 0 and not list(tmp_path.iterdir())
    assert "Traceback" not in done.stderr
    assert reads == "nothing" or "have not arrived intact" in done.stdout


@pytest.mark.extended
def test_one_node_shows_nothing_and_no_file_is_overwritten(one_mpi: Mpi, tmp_path: Path) -> None:
    record = tmp_path / "record"
    done = probe(one_mpi, 2, record, "--json")
    assert done.returncode == 1 and "needs two nodes" in json.loads(done.stdout)[0]["message"] and not record.exists()
    record.write_text("mine")
    done = probe(one_mpi, 2, record)
    assert done.returncode == 2 and done.stderr.count("already exists; remove it") == 1
    assert record.read_text() == "mine"


def test_a_record_holds_for_its_library_settings_and_hosts_alone(tmp_path: Path) -> None:
    then, record = {"library": "MPICH 5", "settings": {"UCX_TLS": "all"}, "hosts": ["a", "b", "c"]}, tmp_path / "record"
    assert check_record("", then) == NOT_TRIED and "is no record" in check_record(str(record), then)
    for text in ("", "{}", "[]", json.dumps({**then, "hosts": 3})):
        record.write_text(text)
        assert "is no record" in check_record(str(record), then)
    record.write_text(json.dumps(then))
    assert check_record(str(record), {**then, "hosts": ["a", "c"]}) == ""
    assert "did not run on d" in check_record(str(record), {**then, "hosts": ["a", "d"]})
    assert "library MPICH 5, but this job has MPICH 4" in check_record(str(record), {**then, "library": "MPICH 4"})
    assert "UCX_TLS" in check_record(str(record), {**then, "settings": {}})
    assert all(map(SETTINGS.match, ["MPICH_GPU_SUPPORT_ENABLED", "MV2_USE_CUDA", "OMPI_MCA_osc", "FI_PROVIDER"]))
    assert not any(map(SETTINGS.match, ["OMPI_MCA_orte_ess_jobid", "CUDA_MPS_PIPE_DIRECTORY", VARIABLE]))
