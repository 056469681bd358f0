"""Programs that link the library in gala_mpi/solver: as child processes, or on ranks beside ours."""
