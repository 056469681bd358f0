/* Products of sparse vectors with dense matrices. Every sum has one order on every instruction set. */
#ifndef GALA_MPI_SPARSE_H
#define GALA_MPI_SPARSE_H

#include <stddef.h>
#include <stdint.h>

#include "multiversion.h"

/* The width of every matrix is a multiple of STRIP. A sparse vector has at most MOST_TERMS terms. */
enum { LANES = 8, VECTORS = 4, STRIP = VECTORS * LANES, MOST_TERMS = 128 };

typedef float lanes __attribute__((vector_size(LANES * sizeof(float)), aligned(sizeof(float)), may_alias));

/* An element of a sparse vector, and the offset of the matrix row that it multiplies. */
struct term {
    uint32_t offset;
    float value;
};

/* Whether ReLU lets a value through. NaN stays NaN, as in torch. */
INLINE int is_active(float value)
{
    return !(value <= 0.0f);
}

INLINE float relu(float value)
{
    return is_active(value) ? value : 0.0f;
}

INLINE float sum_of(const lanes *v)
{
    return (((*v)[0] + (*v)[4]) + ((*v)[2] + (*v)[6])) + (((*v)[1] + (*v)[5]) + ((*v)[3] + (*v)[7]));
}

/* `vectors` is a constant wherever this is inlined, so that the sums stay in registers. */
INLINE void gather_strip(size_t vectors, size_t count, const struct term *terms, const float *matrix, float *out)
{
    lanes sums[2 * VECTORS];
#pragma GCC unroll 8
    for (size_t v = 0; v < vectors; v++)
        sums[v] = ((lanes *)out)[v];
    for (size_t k = 0; k < count; k++)
#pragma GCC unroll 8
        for (size_t v = 0; v < vectors; v++)
            sums[v] += terms[k].value * ((const lanes *)(matrix + terms[k].offset))[v];
#pragma GCC unroll 8
    for (size_t v = 0; v < vectors; v++)
        ((lanes *)out)[v] = sums[v];
}

/* out (width,) += each term's value times its row of the matrix. */
INLINE void gather_rows(size_t width, size_t count, const struct term *terms, const float *matrix, float *out)
{
    size_t j = 0;
    for (; j + 2 * STRIP <= width; j += 2 * STRIP)
        gather_strip(2 * VECTORS, count, terms, matrix + j, out + j);
    if (j < width)
        gather_strip(VECTORS, count, terms, matrix + j, out + j);
}

INLINE void scatter_strip(size_t vectors, size_t count, const struct term *terms, const float *in, float *matrix)
{
    lanes held[2 * VECTORS];
#pragma GCC unroll 8
    for (size_t v = 0; v < vectors; v++)
        held[v] = ((const lanes *)in)[v];
    for (size_t k = 0; k < count; k++) {
        struct term term = terms[k];
#pragma GCC unroll 8
        for (size_t v = 0; v < vectors; v++)
            ((lanes *)(matrix + term.offset))[v] += term.value * held[v];
    }
}

/* Each term's row of the matrix += its value times in (width,). */
INLINE void scatter_rows(size_t width, size_t count, const struct term *terms, const float *in, float *matrix)
{
    size_t j = 0;
    for (; j + 2 * STRIP <= width; j += 2 * STRIP)
        scatter_strip(2 * VECTORS, count, terms, in + j, matrix + j);
    if (j < width)
        scatter_strip(VECTORS, count, terms, in + j, matrix + j);
}

INLINE void dot_strip(size_t vectors, size_t count, const struct term *terms, const float *in, const float *matrix,
                      lanes *dots)
{
    lanes held[2 * VECTORS];
#pragma GCC unroll 8
    for (size_t v = 0; v < vectors; v++)
        held[v] = ((const lanes *)in)[v];
    for (size_t k = 0; k < count; k++) {
        const lanes *row = (const lanes *)(matrix + terms[k].offset);
        lanes sum = dots[k];
#pragma GCC unroll 2
        for (size_t v = 0; v < vectors; v += 4)
            sum += (held[v] * row[v] + held[v + 1] * row[v + 1]) + (held[v + 2] * row[v + 2] + held[v + 3] * row[v + 3]);
        dots[k] = sum;
    }
}

/* sum_of(dots + k) += the dot product of in (width,) and term k's row of the matrix. */
INLINE void dot_rows(size_t width, size_t count, const struct term *terms, const float *in, const float *matrix,
                     lanes *dots)
{
    size_t j = 0;
    for (; j + 2 * STRIP <= width; j += 2 * STRIP)
        dot_strip(2 * VECTORS, count, terms, in + j, matrix + j, dots);
    if (j < width)
        dot_strip(VECTORS, count, terms, in + j, matrix + j, dots);
}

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
