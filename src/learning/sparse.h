/* A linear layer on sparse inputs. */
#ifndef GALA_MPI_SPARSE_H
#define GALA_MPI_SPARSE_H

#include <stddef.h>

/* The width of every matrix is a multiple of STRIP. A sparse vector has at most MOST_TERMS terms. */
enum { STRIP = 32, MOST_TERMS = 128 };

/* A linear layer between two ReLUs, which skips inputs that are 0: x (rows, inputs), weight (inputs, outputs). */
struct linear {
    size_t rows, inputs, outputs;
    const float *x, *weight;
};

/* y (rows, outputs) = relu(x weight + bias). */
void linear_forward(struct linear layer, const float *bias, float *restrict y);

/* From `above`, the gradient before this layer's ReLU: adds to `by_weight`, and sets `below`, the gradient before the
 * ReLU that gave x. */
void linear_backward(struct linear layer, const float *above, float *restrict by_weight, float *restrict below);

#endif
