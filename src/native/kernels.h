/* The kernels of gala_mpi._native that are compiled for each instruction set. */
#ifndef GALA_MPI_KERNELS_H
#define GALA_MPI_KERNELS_H

#include "checksum.h"
#include "mix.h"
#include "relay.h"
#include "wire.h"

#define EACH_KERNEL(X) \
    X(checksum) X(checked_copy) X(digest) X(mix) X(exchange) X(average) X(sketch) X(relay) X(pack) X(all_finite)

#include "dispatch.h"

#endif
