/* A solver under floating-point traps. Its arguments are the bits, in hexadecimal, of its upper bound, its shared reward,
 * its agent's own reward, its metric and its observation. Episodes have one step. It is built without fast math. */
#define _GNU_SOURCE
#include <fenv.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "gala_solver.h"

int main(int count, char **words)
{
    enum { HIGH, SHARED, OWN, METRIC, OBSERVATION, VALUES };
    /* The reward after a reset is ignored, so a solver may leave it as its debugging options have filled it. */
    const uint64_t signalling = 0x7ff4000000000000u;
    double given[VALUES], unset, low = -1, action;
    memcpy(&unset, &signalling, sizeof unset);
    for (int i = 0; i < VALUES && i + 1 < count; i++) {
        const uint64_t bits = strtoull(words[i + 1], NULL, 16);
        memcpy(given + i, &bits, sizeof bits);
    }
    feenableexcept(FE_INVALID | FE_OVERFLOW | FE_DIVBYZERO);
    gala_connect();
    gala_declare_metric("never");
    gala_declare_metric("drag");
    gala_declare(1, 1, &low, given + HIGH);
    for (int request; (request = gala_wait(&action, 1, NULL)) != GALA_STOP;) {
        gala_metric("drag", given[METRIC]);
        gala_rewards(request == GALA_STEP ? given + OWN : &unset, 1);
        gala_send(given + OBSERVATION, 1, request == GALA_STEP ? given[SHARED] : unset, GALA_TRUNCATED);
    }
    gala_close();
}
