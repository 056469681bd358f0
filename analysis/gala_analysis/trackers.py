"""Programs that draw and compare experiments, each given a run's curves: TensorBoard, Weights & Biases, MLflow.

None needs a network: what is written is a folder, to be looked at or sent later. Each function writes a run, and
returns the command that shows or sends it.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pandas as pd

from gala_analysis.curves import curves
from gala_analysis.runs import Run
from gala_mpi.runs.reader import read_metrics_file

PROJECT = "gala-mpi"
# The most that MLflow takes at once.
METRICS = 1000
PARAMETERS = 100


def to_tensorboard(run: Run, folder: Path) -> list[str]:
    """Write event files of all ranks together, and of each."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    began_s = _began_s(run)
    for whose, table in curves(run):
        # TensorBoard would join what is there to what comes.
        for earlier in (folder / whose).glob("events.out.tfevents.*"):
            earlier.unlink()
        writer = EventFileWriter(str(folder / whose))
        for time_s, steps, values in _points(table):
            summary = Summary(value=[Summary.Value(tag=tag, simple_value=value) for tag, value in values.items()])
            writer.add_event(Event(wall_time=began_s + time_s, step=steps, summary=summary))
        writer.close()
    return [f"tensorboard --logdir {shlex.quote(str(folder))}"]


def to_wandb(run: Run, folder: Path) -> list[str]:
    """Log the curves of all ranks together to Weights & Biases, whose variables may name a project and a mode."""
    import wandb

    _, table = next(curves(run))
    folder.mkdir(parents=True, exist_ok=True)
    quiet = {"console": "off", "silent": True, "disable_git": True, "x_disable_stats": True, "x_disable_meta": True}
    log = wandb.init(
        project=os.environ.get("WANDB_PROJECT", PROJECT),
        name=_name(run),
        config=run.config,
        dir=folder,
        mode=os.environ.get("WANDB_MODE", "offline"),
        settings=wandb.Settings(**quiet),
    )
    log.define_metric("*", step_metric="agent_steps")
    for time_s, steps, values in _points(table):
        log.log({"agent_steps": steps, "time_s": time_s, **values})
    log.finish()
    # Only this waits until the file is whole.
    wandb.teardown()
    return [f"wandb sync {shlex.quote(str(Path(log.dir).parent))}"]


def to_mlflow(run: Run, folder: Path) -> list[str]:
    """Log the curves of all ranks together to MLflow, in a database of the folder or where its variables say."""
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param

    began_s = _began_s(run)
    (_, table) = next(curves(run))
    metrics = [
        Metric(mlflow_name(tag), value, round(1000 * (began_s + time_s)), steps)
        for time_s, steps, values in _points(table)
        for tag, value in values.items()
    ]
    parameters = [
        Param(f"{section}.{name}", str(value))
        for section, settings in run.config.items()
        for name, value in settings.items()
    ]
    folder.mkdir(parents=True, exist_ok=True)
    place = os.environ.get("MLFLOW_TRACKING_URI", f"sqlite:///{folder.resolve()}/mlflow.db")
    client = MlflowClient(place)
    project = os.environ.get("MLFLOW_EXPERIMENT_NAME", PROJECT)
    known = client.get_experiment_by_name(project)
    experiment = known.experiment_id if known else client.create_experiment(project)
    log = client.create_run(experiment, start_time=round(1000 * began_s), run_name=_name(run)).info.run_id
    for begin in range(0, len(parameters), PARAMETERS):
        client.log_batch(log, params=parameters[begin : begin + PARAMETERS])
    for begin in range(0, len(metrics), METRICS):
        client.log_batch(log, metrics=metrics[begin : begin + METRICS])
    client.set_terminated(log, end_time=metrics[-1].timestamp)
    return [f"mlflow ui --backend-store-uri {shlex.quote(place)}"]


def mlflow_name(tag: str) -> str:
    """Put `_HEX_` for each character of a tag that MLflow refuses: it takes plain relative paths only."""
    return re.sub(r"[^\w ./-]|(?<=/)[./]|/$", lambda match: f"_{ord(match[0]):x}_", tag)


def _name(run: Run) -> str:
    return run.folder.resolve().name


def _began_s(run: Run) -> float:
    """Return when the run began, in Unix seconds."""
    files = run.segments[0].files
    return read_metrics_file(files[min(files)], lambda file: float(file.attrs["t0"]))


def _points(table: pd.DataFrame) -> Iterator[tuple[float, int, dict[str, float]]]:
    """Yield for each point the time, the steps, and the curves that have a value."""
    values = table.drop(columns=["time_s", "agent_steps"]).to_dict("records")
    for time_s, steps, row in zip(table["time_s"], table["agent_steps"], values, strict=True):
        yield time_s, steps, {tag: value for tag, value in row.items() if value == value}
