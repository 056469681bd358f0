"""The command `gala-mpi eval`: how well a run's policies play, and what that looks like.

Imports `inference`, `learning`, `mpi` and the ground; imported by `cli` alone. Entry point: `command.run`.
"""
