"""The command `gala-mpi bench`: what an exchange costs on this transport.

Imports `doctor`, `gossip`, `mpi` and the ground; imported by `cli` alone. Entry point: `command.run`.
"""
