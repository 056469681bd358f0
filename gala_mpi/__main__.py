"""`python -m gala_mpi` is `gala-mpi`."""

from gala_mpi.commands.cli import main

main()
