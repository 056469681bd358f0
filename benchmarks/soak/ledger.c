/* A solver that writes down each step that it has computed: ledger FILE. A line has what it observes, and the time. */
#include <gala_solver.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int main(int argc, char **argv)
{
    FILE *ledger = argc == 2 ? fopen(argv[1], "a") : NULL;
    double low = -1, high = 1, action = 0;
    int request, seed, steps = 0;
    if (!ledger)
        return 2;
    gala_connect();
    gala_declare(2, 1, &low, &high);
    srand(gala_seed());
    while ((request = gala_wait(&action, 1, &seed)) != GALA_STOP) {
        if (request == GALA_STEP) {
            struct timespec now;
            usleep(rand() % 100000);
            clock_gettime(CLOCK_MONOTONIC, &now);
            fprintf(ledger, "%d %d %.3f\n", gala_index(), ++steps, now.tv_sec + 1e-9 * now.tv_nsec);
            fflush(ledger);
        }
        double seen[2] = {gala_index(), steps};
        gala_send(seen, 2, action, request == GALA_STEP && steps % 7 == 0 ? GALA_TRUNCATED : GALA_RUNNING);
    }
    gala_close();
    return 0;
}
