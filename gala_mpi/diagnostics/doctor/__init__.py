"""The command `gala-mpi doctor`. Its entry point is `command.run`."""
