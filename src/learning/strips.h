/* Products of sparse vectors with dense matrices. Every sum has one order on every instruction set. */
#ifndef GALA_MPI_STRIPS_H
#define GALA_MPI_STRIPS_H

#include <stdint.h>

#include "sparse.h"
#include "vectors.h"

/* A strip has VECTORS vectors. HELD vectors fit the registers: one strip or two. */
enum { VECTORS = STRIP / WIDTH, HELD = 8, PARTIAL_SUMS = 8, PARTS = PARTIAL_SUMS / WIDTH };

/* A dot product has the same partial sums whatever the width of a vector. */
struct dot {
    lanes part[PARTS];
};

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

INLINE float sum_of(const struct dot *dot)
{
    const float *v = (const float *)dot;
    return ((v[0] + v[4]) + (v[2] + v[6])) + ((v[1] + v[5]) + (v[3] + v[7]));
}

/* What two strips add to one part of their dot product. `a` and `b` begin at that part. */
INLINE lanes strip_product(const lanes *a, const lanes *b)
{
    return (a[0] * b[0] + a[PARTS] * b[PARTS]) + (a[2 * PARTS] * b[2 * PARTS] + a[3 * PARTS] * b[3 * PARTS]);
}

/* `vectors` is a constant wherever this is inlined, so that the sums stay in registers. */
INLINE void gather_strip(size_t vectors, size_t count, const struct term *terms, const float *matrix, float *out)
{
    lanes sums[HELD];
    UNROLLED
    for (size_t v = 0; v < vectors; v++)
        sums[v] = ((lanes *)out)[v];
    for (size_t k = 0; k < count; k++)
        UNROLLED
        for (size_t v = 0; v < vectors; v++)
            sums[v] += terms[k].value * ((const lanes *)(matrix + terms[k].offset))[v];
    UNROLLED
    for (size_t v = 0; v < vectors; v++)
        ((lanes *)out)[v] = sums[v];
}

/* out (width,) += each term's value times its row of the matrix. */
INLINE void gather_rows(size_t width, size_t count, const struct term *terms, const float *matrix, float *out)
{
    size_t j = 0;
    for (; j + HELD * WIDTH <= width; j += HELD * WIDTH)
        gather_strip(HELD, count, terms, matrix + j, out + j);
    if (j < width)
        gather_strip(VECTORS, count, terms, matrix + j, out + j);
}

INLINE void scatter_strip(size_t vectors, size_t count, const struct term *terms, const float *in, float *matrix)
{
    lanes held[HELD];
    UNROLLED
    for (size_t v = 0; v < vectors; v++)
        held[v] = ((const lanes *)in)[v];
    for (size_t k = 0; k < count; k++) {
        struct term term = terms[k];
        UNROLLED
        for (size_t v = 0; v < vectors; v++)
            ((lanes *)(matrix + term.offset))[v] += term.value * held[v];
    }
}

/* Each term's row of the matrix += its value times in (width,). */
INLINE void scatter_rows(size_t width, size_t count, const struct term *terms, const float *in, float *matrix)
{
    size_t j = 0;
    for (; j + HELD * WIDTH <= width; j += HELD * WIDTH)
        scatter_strip(HELD, count, terms, in + j, matrix + j);
    if (j < width)
        scatter_strip(VECTORS, count, terms, in + j, matrix + j);
}

INLINE void dot_strip(size_t vectors, size_t count, const struct term *terms, const float *in, const float *matrix,
                      struct dot *dots)
{
    lanes held[HELD];
    UNROLLED
    for (size_t v = 0; v < vectors; v++)
        held[v] = ((const lanes *)in)[v];
    for (size_t k = 0; k < count; k++) {
        const lanes *row = (const lanes *)(matrix + terms[k].offset);
        UNROLLED
        for (size_t p = 0; p < PARTS; p++) {
            lanes sum = dots[k].part[p];
            UNROLLED
            for (size_t v = 0; v < vectors; v += VECTORS)
                sum += strip_product(held + v + p, row + v + p);
            dots[k].part[p] = sum;
        }
    }
}

/* sum_of(dots + k) += the dot product of in (width,) and term k's row of the matrix. */
INLINE void dot_rows(size_t width, size_t count, const struct term *terms, const float *in, const float *matrix,
                     struct dot *dots)
{
    size_t j = 0;
    for (; j + HELD * WIDTH <= width; j += HELD * WIDTH)
        dot_strip(HELD, count, terms, in + j, matrix + j, dots);
    if (j < width)
        dot_strip(VECTORS, count, terms, in + j, matrix + j, dots);
}

#endif
