"""The command `gala-mpi check`: a few steps of one simulator of any kind, and what they show. It imports no torch.

`trials` plays, `findings` judges, and `report` prints. Entry point: `command.run`.
"""
