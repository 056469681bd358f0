"""Convert a run's metrics for other tools.

    gala-mpi-analysis convert runs/pong --to tensorboard

--to         writes
csv          each table as a file, without the vectors of `sketches`
parquet      each table as a file
hdf5         one file, whose tables show the rows of all ranks to any HDF5 tool
tensorboard  curves of all ranks together, and of each
wandb        curves of all ranks together, as an offline run of Weights & Biases, to be sent later
mlflow       curves of all ranks together, in a database of MLflow
minari       the stored transitions of a run or an evaluation, as a Minari dataset

A curve has the name of a table and a column, and up to 500 points over the agent steps of all ranks. A point is the
mean of the rows in an interval; for a cumulative column, the mean increase per update. Your own metrics are
episode_info/KEY, evaluations/mean_return, evaluation_info/KEY and scalars/NAME.

No network is needed. Files of an earlier call are replaced; wandb and mlflow get one more run. A run that is still
training is converted up to its latest row.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from gala_analysis import datasets, table_files, trackers
from gala_analysis.command_line import given_path, make_parser, say
from gala_analysis.runs import Run, read_run
from gala_mpi.runs.reader import RunError

# Each has the name of an extra, if it needs more than the analysis does.
WAYS: dict[str, Callable[[Run, Path], list[str]]] = {
    "csv": table_files.to_csv,
    "parquet": table_files.to_parquet,
    "hdf5": table_files.to_hdf5,
    "tensorboard": trackers.to_tensorboard,
    "wandb": trackers.to_wandb,
    "mlflow": trackers.to_mlflow,
}


def main(arguments: Sequence[str]) -> None:
    """Run the command."""
    parser = make_parser("convert", __doc__)
    parser.add_argument("run", type=given_path, metavar="RUN", help="folder of a run")
    parser.add_argument("--to", required=True, type=str.lower, choices=[*WAYS, "minari"], help="see above")
    parser.add_argument("--out", type=given_path, help="folder for the files; default: RUN/FORMAT")
    args = parser.parse_args(arguments)
    folder = args.out or args.run / args.to
    try:
        say(*(WAYS[args.to](read_run(args.run), folder) if args.to in WAYS else datasets.to_minari(args.run, folder)))
    except ModuleNotFoundError as error:
        wanted = f"pip install 'gala-mpi[{args.to}]'"
        raise RunError(f"--to {args.to} needs {error.name}, which is not installed: {wanted}") from error
