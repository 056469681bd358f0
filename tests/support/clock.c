/* A solver whose reset leaves its time running, which it pays as the reward. */
#include "gala_solver.h"

int main(void) {
    double low = -1, high = 1, action, sensor = 0;
    int request, seed, time = 0, left = 0;
    gala_connect();
    gala_declare(1, 1, &low, &high);
    while ((request = gala_wait(&action, 1, &seed)) != GALA_STOP) {
        left = request == GALA_RESET ? 4 : left - 1;
        gala_send(&sensor, 1, ++time, left ? GALA_RUNNING : GALA_TRUNCATED);
    }
    gala_close();
    return 0;
}
