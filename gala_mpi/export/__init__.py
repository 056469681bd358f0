"""The command `gala-mpi export`: a run's policy as a file that other programs can use. No MPI.

Imports `inference`, `learning` and the ground; imported by `cli` alone. Entry point: `command.report`.
"""
