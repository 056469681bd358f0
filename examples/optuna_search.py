"""A search over settings with Optuna, whose trials train side by side on sub-communicators of one allocation.

    pip install optuna
    mpirun -n 8 python examples/optuna_search.py --ranks-per-trial 2 --trials 16

The first rank of each group asks the study for a trial, and reports to it. Groups share the study through a file, so
none waits for another. To launch it again adds trials to the same study.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any, cast

import optuna
from mpi4py import MPI
from optuna.storages.journal import JournalFileBackend
from optuna.trial import TrialState

import gala_mpi


class Pruning(gala_mpi.Callback):
    """Reports the mean return after each fifth of the budget, and stops all ranks of a trial that lags behind."""

    def __init__(self, trial: optuna.Trial) -> None:
        self._trial, self._reported = trial, 0

    def on_episode(self, state: gala_mpi.TrainingState, episode: gala_mpi.Episode) -> None:
        """Report, if that is due."""
        fifth = 5 * state.total_steps // state.config.run.total_steps
        if self._reported < fifth < 5:
            self._reported = fifth
            self._trial.report(state.mean_return, fifth)
            if self._trial.should_prune():
                state.stop("pruned")


def suggest(trial: optuna.Trial, folder: Path) -> dict[str, Any]:
    """The keywords of a trial."""
    return {
        "learning_rate": trial.suggest_float("learning_rate", 1e-5, 1e-2, log=True),
        "gamma": trial.suggest_categorical("gamma", [0.95, 0.98, 0.99]),
        "out": folder / f"trial-{trial.number}",
    }


def run_trial(study: optuna.Study | None, group: MPI.Intracomm, args: argparse.Namespace) -> None:
    """Collective over the group, whose first rank alone has the study."""
    trial = study.ask() if study else None
    settings = group.bcast(suggest(trial, args.out) if trial else None)
    callbacks = [Pruning(trial)] if trial else []
    try:
        result = gala_mpi.train(
            args.env, total_steps=args.total_steps, callbacks=callbacks, comm=group, verbose=False, **settings
        )
        value, state = (None, TrialState.PRUNED) if result.stopped else (result.mean_return, None)
    except gala_mpi.TrainingError as error:
        # Settings may make a trial diverge. Any other fault would end the next trial too.
        if error.result is None or error.result.lost or not error.result.diverged:
            raise
        value, state = None, TrialState.FAIL
    if study and trial:
        print(f"trial {trial.number}: {study.tell(trial, value, state).state.name.lower()}, return {value}", flush=True)


def main() -> None:
    """Deal out the trials to the groups."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--env", default="CartPole-v1")
    parser.add_argument("--total-steps", type=int, default=30_000)
    parser.add_argument("--trials", type=int, default=16)
    parser.add_argument("--ranks-per-trial", type=int, default=1)
    parser.add_argument("--out", type=Path, default=Path("runs/search"))
    args, world = parser.parse_args(), MPI.COMM_WORLD
    if args.ranks_per_trial < 1 or world.size % args.ranks_per_trial:
        parser.error(f"--ranks-per-trial must divide the number of ranks, {world.size}")
    number, groups = world.rank // args.ranks_per_trial, world.size // args.ranks_per_trial
    group, study = cast("MPI.Intracomm", world.Split(number)), None
    if group.rank == 0:
        args.out.mkdir(parents=True, exist_ok=True)
        storage = optuna.storages.JournalStorage(JournalFileBackend(str(args.out / "study.log")))
        study = optuna.create_study(study_name="search", storage=storage, direction="maximize", load_if_exists=True)
    for _ in range(number, args.trials, groups):
        run_trial(study, group, args)
    world.Barrier()
    if study and world.rank == 0:
        print(f"best: trial {study.best_trial.number}, return {study.best_value:.1f}, {study.best_params}")


if __name__ == "__main__":
    main()
