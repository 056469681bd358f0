/* Calls an exported policy with the prefix Jet under floating-point traps. Each line of input has the bits of one
 * observation in hexadecimal; each line of output has the result and the action. It is built without fast math. */
#define _GNU_SOURCE
#include <fenv.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "p.h"

int main(int count, char **words)
{
    (void)words;
    feenableexcept(FE_INVALID | FE_OVERFLOW | FE_DIVBYZERO);
    if (Jet_self_test())
        return 3;
    for (;;) {
        double observation[JET_OBSERVATIONS], action[JET_ACTIONS] = {0};
        for (int i = 0; i < JET_OBSERVATIONS; i++) {
            uint64_t bits;
            if (scanf("%" SCNx64, &bits) != 1)
                return 0;
            memcpy(observation + i, &bits, sizeof bits);
        }
#ifdef RECURRENT
        /* With an argument, the state is NaN. */
        float state[JET_STATE];
        memset(state, count > 1 ? 0xff : 0, sizeof state);
        printf("%d", Jet_act(observation, action, state));
#else
        (void)count;
        printf("%d", Jet_act(observation, action));
#endif
        for (int c = 0; c < JET_ACTIONS; c++)
            printf(" %.17g", action[c]);
        putchar('\n');
    }
}
