"""What several test modules share with test_scaling.py."""

from __future__ import annotations

import h5py

from gala_mpi.cli.train import parse
from gala_mpi.runs.run_folder import rank_file
from gala_mpi.settings.resolve import for_ranks

TRAIN = ("-m", "gala_mpi", "train")


def configured(args, ranks=1):
    return for_ranks(parse(["--env", "Pendulum-v1", *args.split()]), ranks)


def table(run, name, rank=0):
    with h5py.File(rank_file(run, rank), swmr=True) as file:
        return file[name][:]
