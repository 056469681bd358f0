"""Uses what a run has learned: `load_policy`, `evaluate`, and the commands `eval` and `check`.

The command `gala-mpi eval`: how well a run's policies play, and what that looks like.

Imports `inference`, `learning`, `mpi` and the ground; imported by `cli` alone. Entry point: `command.run`.

The command `gala-mpi check`: a few steps of one simulator of any kind, and what they show. It imports no torch.

`trials` plays, `findings` judges, and `report` prints. Entry point: `command.run`.
"""
