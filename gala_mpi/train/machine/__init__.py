"""Facts about the machine and its MPI library, and the checks that every run begins with (`preflight`)."""
