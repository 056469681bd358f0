"""What several test modules share with test_sac_jobs.py."""

from gala_mpi.runs.transitions import examine, transition_files


def stored(run, segment=None):
    return sum(examine(path).count for key, path in transition_files(run).items() if segment in (None, key[0]))
