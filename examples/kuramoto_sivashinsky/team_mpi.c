/* The MPI calls of ks.f90. They are in C because the MPI libraries from pip have no Fortran bindings. */
#include <gala_solver_mpi.h>
#include <stddef.h>

static MPI_Comm comm;

void team_connect(int *rank, int *ranks) {
    MPI_Init(NULL, NULL);
    gala_connect_mpi(&comm);
    MPI_Comm_rank(comm, rank);
    MPI_Comm_size(comm, ranks);
}

void team_sum(double *values, int count) { MPI_Allreduce(MPI_IN_PLACE, values, count, MPI_DOUBLE, MPI_SUM, comm); }

void team_finalize(void) { MPI_Finalize(); }
