/* A tank whose level decays and is driven by a valve, 0 to 100. An episode has 3 to 9 steps, by its seed. The file
   argv[1] gets a line for each reset and step. A second argument adds an agent whose valve does nothing. */
#include <stdio.h>

#include "gala_solver.h"

int main(int argc, char **argv) {
    FILE *ledger = argc > 1 ? fopen(argv[1], "a") : NULL;
    double low = 0, high = 100, valves[2] = {0}, level = 0;
    int request, seed, left = 0, agents = argc > 2 ? 2 : 1;
    gala_connect();
    if (agents > 1) gala_declare_agents(agents);
    gala_declare(1, 1, &low, &high);
    while ((request = gala_wait(valves, agents, &seed)) != GALA_STOP) {
        if (request == GALA_RESET) {
            level = 1 + seed % 5;
            left = 3 + seed % 7;
        } else {
            level = level / 2 + valves[0] / 100;
            left--;
        }
        if (ledger) {
            fputs(request == GALA_RESET ? "reset\n" : "step\n", ledger);
            fflush(ledger);
        }
        double sensors[2] = {101325 + level / 1e5, 0};
        gala_send(sensors, agents, -level, left ? GALA_RUNNING : GALA_TRUNCATED);
    }
    gala_close();
    return 0;
}
