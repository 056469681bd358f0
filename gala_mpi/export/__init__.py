"""The command `gala-mpi export`: a run's policy as a file that other programs can use."""
