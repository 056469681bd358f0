/* A solver with agents and metrics: jets AGENTS [MODE]. Episodes have 4 steps, and each step prints a line.
 * Each agent observes a pressure of 101325 + 0.001 x target, and its own number. Its target, from -1 to 1, is new at
 * each step, and it pays the squared distance of its action from that. All get 1 on top. */
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#ifdef WITH_MPI
#include <gala_solver_mpi.h>
#else
#include <gala_solver.h>
#endif

enum { MOST = 8 };
static const char *mode = "";
static int is(const char *name) { return !strcmp(mode, name); }

int main(int argc, char **argv) {
    const int agents = atoi(argv[1]);
    int rank = 0, seed = 0, steps = 0, request;
    if (argc > 2) mode = argv[2];
#ifdef WITH_MPI
    MPI_Comm comm;
    MPI_Init(&argc, &argv);
    gala_connect_mpi(&comm);
    MPI_Comm_rank(comm, &rank);
#else
    gala_connect();
#endif
    double low = -2, high = 2, action[MOST], target[MOST] = {0}, own[MOST], seen[2 * MOST];
    unsigned drawn = 0;
    gala_declare_agents(agents);
    gala_declare_metric("steps");
    gala_declare_metric(is("nameless") ? "" : is("tab") ? "a\tb" : "first.miss");
    gala_declare_metric("never");
    for (char name[2] = "A"; is("many") && name[0] < 'z'; name[0]++) gala_declare_metric(name);
    gala_declare(2, 1, &low, &high);
    if (is("late")) gala_declare_metric("late");
    while ((request = gala_wait(action, agents, &seed)) != GALA_STOP) {
        steps = request == GALA_RESET ? 0 : steps + 1;
        if (!steps) drawn = (unsigned)seed;
        printf("rank %d of instance %d, step %d\n", rank, gala_index(), steps);
        if (steps == 2 && is("crash")) raise(SIGKILL);
        for (int i = 0; i < agents; i++) {
            own[i] = steps ? -(action[i] - target[i]) * (action[i] - target[i]) : 0;
            drawn = 1664525u * drawn + 1013904223u;
            target[i] = (drawn >> 16) / 32768. - 1;
            seen[2 * i] = steps == 2 && is("nan") ? NAN : 101325 + 0.001 * target[i];
            seen[2 * i + 1] = i;
        }
        if (steps != 3 || !is("pause")) gala_rewards(own, agents + is("rewards"));
        gala_metric(is("typo") ? "step" : "steps", steps);
        if (steps == 1 && !is("tab")) gala_metric("first.miss", -own[0]);
        gala_send(seen, 2 * agents, 1, steps < 4 ? GALA_RUNNING : is("ends") ? GALA_TERMINATED : GALA_TRUNCATED);
        if (is("after")) gala_metric("steps", 0);
    }
    gala_close();
#ifdef WITH_MPI
    MPI_Finalize();
#endif
    return 0;
}
