"""The variables that ranks and their children get on a cluster."""

import os
import subprocess

from conftest import ROOT

from gala_mpi.envs.workers.process_tree import child_environment


def test_a_child_is_part_of_the_allocation_but_of_no_step(monkeypatch):
    kept = {"SLURM_JOB_ID", "SLURM_NODELIST", "SLURM_PROCID", "SLURM_STEP_GPUS", "I_MPI_ROOT"}
    dropped = {"SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS", "I_MPI_PMI_LIBRARY", "PMIX_RANK"}
    for name in kept | dropped:
        monkeypatch.setenv(name, "1")
    assert child_environment().keys() & (kept | dropped) == kept


def test_miopen_caches_on_the_node_unless_the_site_chose_a_place():
    script = """set -eu; source jobs/gpu.sh; rocminfo() { :; }; by_open_mpi() { :; }; how=mpirun hosts=file launcher=()
        keep_miopen_local; printenv MIOPEN_USER_DB_PATH MIOPEN_CUSTOM_CACHE_DIR; echo "${launcher[*]}" """
    variables = {"PATH": os.environ["PATH"], "MIOPEN_USER_DB_PATH": "/site"}
    said = subprocess.check_output(["bash", "-c", script], cwd=ROOT, env=variables, text=True, timeout=60)
    database, cache, options = said.splitlines()
    assert database == "/site" and cache.startswith("/tmp/") and options.count("-x MIOPEN_") == 2
