/* Gradients as running sums in fixed point, which wrap around. gossip/relay.py has the protocol. */
#ifndef GALA_MPI_RELAY_H
#define GALA_MPI_RELAY_H

#include <stddef.h>
#include <stdint.h>

/* Adds `grad` (count,) to row `own` of `sums` (rows, stride), and 1 to the word behind it. Then replaces `grad` with all
 * that the rows have gained since their total was `seen` (count + 1,), divided by `rows`. Other processes may write the
 * other rows meanwhile. Returns the number of gradients in that gain; 0, with nothing changed, if `grad` is not finite. */
uint32_t relay(size_t count, float *restrict grad, size_t rows, size_t stride, size_t own, uint32_t *sums,
               uint32_t *restrict seen);

#endif
