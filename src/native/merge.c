#include "merge.h"

#include <math.h>

static int usable(const double *one, size_t n)
{
    return isfinite(one[0]) && isfinite(one[n]) && isfinite(one[2 * n]);
}

void merge_moments(size_t n, size_t k, const double *populations, const double *weights, double *out)
{
    for (size_t i = 0; i < n; i++) {
        double share = 0.0, count = 0.0, first = 0.0, second = 0.0;
        for (size_t p = 0; p < k; p++) {
            const double *one = populations + 3 * n * p + i;
            if (usable(one, n)) {
                share += weights[p];
                count += weights[p] * one[0];
                first += weights[p] * one[0] * one[n];
            }
        }
        double mean = first / (count > 0.0 ? count : 1.0);
        for (size_t p = 0; p < k; p++) {
            const double *one = populations + 3 * n * p + i;
            if (usable(one, n))
                second += weights[p] * one[2 * n] + weights[p] * one[0] * ((one[n] - mean) * (one[n] - mean));
        }
        share = share > 0.0 ? share : 1.0;
        out[i] = count / share;
        out[n + i] = mean;
        out[2 * n + i] = second / share;
    }
}
