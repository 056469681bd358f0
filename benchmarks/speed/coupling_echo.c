/* The solver of coupling.py: it observes its own actions, and computes nothing. */
#include <stdlib.h>
#ifdef WITH_MPI
#include <gala_solver_mpi.h>
#else
#include <gala_solver.h>
#endif

static double values[VALUES], low[VALUES], high[VALUES];

int main(void) {
#ifdef WITH_MPI
    MPI_Comm comm;
    MPI_Init(NULL, NULL);
    gala_connect_mpi(&comm);
#else
    gala_connect();
#endif
    for (int i = 0; i < VALUES; i++) high[i] = 1;
    gala_declare(VALUES, VALUES, low, high);
    while (gala_wait(values, VALUES, NULL) != GALA_STOP) gala_send(values, VALUES, 0, GALA_RUNNING);
    gala_close();
#ifdef WITH_MPI
    MPI_Finalize();
#endif
    return 0;
}
