/* A solver that shows what it is told: probe [MODE [STEP]]. Episodes have 5 steps; a first action of 2 ends one.
 * It observes: index, ranks, steps, both actions, the episode's seed. A fault comes at STEP, on the last rank. */
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#ifdef WITH_MPI
#include <gala_solver_mpi.h>
#else
#include <gala_solver.h>
#endif

static const char *mode = "";
static int is(const char *name) { return !strcmp(mode, name); }

static void note(const char *name, int value) {
    char path[5000];
    snprintf(path, sizeof path, "%s/%s", gala_folder(), name);
    FILE *file = fopen(path, "a");
    fprintf(file, "%d\n", value);
    fclose(file);
}

/* Notes a request. In the mode "meet", returns once instances 0 and 1 are both within this request. */
static void meet(int request) {
    char name[32], other[5000];
    snprintf(name, sizeof name, "request-%d", request);
    note(name, 0);
    snprintf(other, sizeof other, "%s/../%05d/%s", gala_folder(), 1 - gala_index(), name);
    while (is("meet") && access(other, F_OK)) usleep(1000);
}

int main(int argc, char **argv) {
    if (argc > 1) mode = argv[1];
    const int fault_at = argc > 2 ? atoi(argv[2]) : 1;
    int rank = 0, ranks = 1, seed = 0, steps = 0, all_steps = 0, requests = 0, request;
#ifdef WITH_MPI
    MPI_Comm comm;
    MPI_Init(&argc, &argv);
    if (is("aloof")) MPI_Barrier(MPI_COMM_WORLD);
    gala_connect_mpi(&comm);
    MPI_Comm_rank(comm, &rank);
    MPI_Comm_size(comm, &ranks);
#else
    gala_connect();
#endif
    note("pids", getpid());
    double low[2] = {-2, 0}, high[2] = {2, is("bounds") ? -1. : 1.}, action[3] = {0, 0, 0};
    const int actions = is("discrete") ? 1 : is("room") ? 3 : 2;
    if (is("discrete")) gala_declare_discrete(6, 3);
    else if (!is("undeclared")) gala_declare(is("empty") ? 0 : 6, 2, low, high);
    while ((request = gala_wait(action, actions, &seed)) != GALA_STOP) {
        steps = request == GALA_RESET ? 0 : steps + 1;
        const int now = request == GALA_STEP && ++all_steps == fault_at;
        if (is("meet") || is("count")) meet(requests++);
        if (is("ledger") && request == GALA_STEP) note("ledger", steps);
        if (now) note("stepping", 1);
        if (now && rank == ranks - 1) {
            if (is("exit")) exit(3);
            if (is("kill")) raise(SIGKILL);
            if (is("early")) break;
            if (is("unanswered")) continue;
            while (is("hang")) pause();
        }
        double reward = action[0];
#ifdef WITH_MPI
        if (now && rank == ranks - 1 && is("abort")) MPI_Abort(comm, 7);
        MPI_Allreduce(MPI_IN_PLACE, &reward, 1, MPI_DOUBLE, MPI_SUM, comm);
#endif
        double seen[7] = {1. * gala_index(), 1. * ranks, 1. * steps, action[0], action[1], 1. * (seed % 1000000), 0};
        if (now && is("nan")) seen[2] = NAN;
        const int state = action[0] == 2 ? GALA_TERMINATED : steps == 5 ? GALA_TRUNCATED : GALA_RUNNING;
        gala_send(seen, now && is("size") ? 7 : 6, reward, now && is("state") ? 9 : state);
        if (now && is("twice")) gala_send(seen, 6, reward, state);
    }
    note("closed", gala_seed());
    gala_close();
#ifdef WITH_MPI
    MPI_Finalize();
#endif
    return 0;
}
