/* team_mpi.c for one process, without MPI. */
#include <gala_solver.h>

void team_connect(int *rank, int *ranks) {
    gala_connect();
    *rank = 0;
    *ranks = 1;
}

void team_sum(double *values, int count) { (void)values, (void)count; }

void team_finalize(void) {}
