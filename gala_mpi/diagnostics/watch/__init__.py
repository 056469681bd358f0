"""The command `gala-mpi watch`: a run as it goes on, by what its ranks write. No MPI, no torch.

Imports `storage` and the ground; imported by `cli` alone. Entry point: `command.run`.
"""
