/* Averaging of running statistics: for each of n values its count, its mean, and the sum of squared distances to the
 * mean. */
#ifndef GALA_MPI_MERGE_H
#define GALA_MPI_MERGE_H

#include <stddef.h>

/* out (3, n) <- the moments of k weighted populations (k, 3, n). Those that are not finite are left out. */
void merge_moments(size_t n, size_t k, const double *populations, const double *weights, double *out);

#endif
