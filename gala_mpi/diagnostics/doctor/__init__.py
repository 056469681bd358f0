"""The command `gala-mpi doctor`.

Imports `machine`, `gossip`, `mpi` and the ground; imported by `bench` and `cli`. Entry point: `command.run`.
"""
