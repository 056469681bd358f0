/* A perceptron with layer norms and ReLU, on a block of ROWS rows. Activations are (units, ROWS), so weights are read
 * as torch stores them, and a layer norm is the same operation in every lane. Unlike dense.c it fuses multiplications
 * with additions, so its last bits depend on the instruction set. */
#ifndef GALA_MPI_PERCEPTRON_H
#define GALA_MPI_PERCEPTRON_H

#include <math.h>
#include <string.h>

#include "sac.h"
#include "vectors.h"

/* A tile of a product has HIGH x 2 vectors of LANES floats, and takes half of the registers. */
#ifdef __AVX512F__
enum { LANES = 16, HIGH = 8 };
#else
enum { LANES = WIDTH, HIGH = 4 };
#endif
enum { ROWS = 32 };
static const float NORM_EPSILON = 1e-5f;

typedef float wide __attribute__((vector_size(LANES * sizeof(float)), aligned(sizeof(float)), may_alias));

/* c (m, ROWS) += a (m, k) times b (k, ROWS). Element (i, p) of a is a[i * down + p * across]; rows of c are `stride`
 * apart. */
struct product {
    size_t k, down, across, stride;
};

INLINE void add_tile(size_t high, struct product of, const float *a, const float *b, float *c)
{
    wide left[HIGH], right[HIGH];
    UNROLLED for (size_t i = 0; i < high; i++)
        left[i] = right[i] = (wide){0};
    for (size_t p = 0; p < of.k; p++, a += of.across, b += ROWS) {
        wide first = *(const wide *)b, second = *(const wide *)(b + LANES);
        UNROLLED for (size_t i = 0; i < high; i++) {
            left[i] += a[i * of.down] * first;
            right[i] += a[i * of.down] * second;
        }
    }
    UNROLLED for (size_t i = 0; i < high; i++) {
        *(wide *)(c + i * of.stride) += left[i];
        *(wide *)(c + i * of.stride + LANES) += right[i];
    }
}

OUT_OF_LINE void add_product(size_t m, struct product of, const float *a, const float *b, float *c)
{
    for (; m >= HIGH; m -= HIGH, a += HIGH * of.down, c += HIGH * of.stride)
        for (size_t j = 0; j < ROWS; j += 2 * LANES)
            add_tile(HIGH, of, a, b + j, c + j);
    for (; m > 0; m--, a += of.down, c += of.stride)
        for (size_t j = 0; j < ROWS; j += 2 * LANES)
            add_tile(1, of, a, b + j, c + j);
}

/* What a pass keeps: the inputs; of each hidden layer its values before ReLU, the layer norm's factors, and the values
 * after ReLU; then the outputs. */
INLINE size_t kept_floats(const struct perceptron *net)
{
    size_t units = 0;
    for (size_t l = 0; l <= net->depth; l++)
        units += 2 * (size_t)net->widths[l] + 1;
    return units * ROWS;
}

OUT_OF_LINE void normalise(size_t units, float *restrict z, float *restrict factor)
{
    float mean[ROWS] = {0}, square[ROWS] = {0};
    for (size_t u = 0; u < units; u++)
        for (size_t r = 0; r < ROWS; r++)
            mean[r] += z[u * ROWS + r];
    for (size_t r = 0; r < ROWS; r++)
        mean[r] /= (float)units;
    for (size_t u = 0; u < units; u++)
        for (size_t r = 0; r < ROWS; r++)
            square[r] += (z[u * ROWS + r] - mean[r]) * (z[u * ROWS + r] - mean[r]);
    for (size_t r = 0; r < ROWS; r++)
        factor[r] = 1.0f / sqrtf(square[r] / (float)units + NORM_EPSILON);
    for (size_t u = 0; u < units; u++)
        for (size_t r = 0; r < ROWS; r++)
            z[u * ROWS + r] = (z[u * ROWS + r] - mean[r]) * factor[r];
}

OUT_OF_LINE void through_norm(size_t units, const float *restrict z, const float *restrict factor, float *restrict d)
{
    float mean[ROWS] = {0}, along[ROWS] = {0}, share = 1.0f / (float)units;
    for (size_t u = 0; u < units; u++)
        for (size_t r = 0; r < ROWS; r++) {
            mean[r] += d[u * ROWS + r];
            along[r] += d[u * ROWS + r] * z[u * ROWS + r];
        }
    for (size_t u = 0; u < units; u++)
        for (size_t r = 0; r < ROWS; r++)
            d[u * ROWS + r] = (d[u * ROWS + r] - share * (mean[r] + along[r] * z[u * ROWS + r])) * factor[r];
}

/* From the inputs at `x`, behind which all else is kept. Returns the outputs. */
static float *forward(const struct perceptron *net, const float *data, float *x)
{
    for (size_t l = 0;; l++) {
        size_t inputs = (size_t)net->widths[l], outputs = (size_t)net->widths[l + 1];
        float *z = x + inputs * ROWS;
        for (size_t o = 0; o < outputs; o++)
            for (size_t r = 0; r < ROWS; r += LANES)
                *(wide *)(z + o * ROWS + r) = (wide){0} + data[outputs * inputs + o];
        add_product(outputs, (struct product){inputs, inputs, 1, ROWS}, data, x, z);
        if (l + 1 == net->depth)
            return z;
        normalise(outputs, z, z + outputs * ROWS);
        x = z + (outputs + 1) * ROWS;
        for (size_t i = 0; i < outputs * ROWS; i++)
            x[i] = z[i] < 0.0f ? 0.0f : z[i];
        data += outputs * (inputs + 1);
    }
}

/* Adds the gradient of one layer, ROWS columns at a time. The columns left over and the bias go through `spare`. */
static void add_gradient(size_t inputs, size_t outputs, const float *x, const float *d, float *restrict grad,
                         float *restrict spare)
{
    _Alignas(64) float by_row[ROWS * ROWS];
    size_t first = 0, rest = inputs % ROWS;
    for (; first + ROWS <= inputs; first += ROWS, x += ROWS * ROWS) {
        for (size_t i = 0; i < ROWS; i++)
            for (size_t r = 0; r < ROWS; r++)
                by_row[r * ROWS + i] = x[i * ROWS + r];
        add_product(outputs, (struct product){ROWS, ROWS, 1, inputs}, d, by_row, grad + first);
    }
    for (size_t i = 0; i < ROWS * ROWS; i++)
        by_row[i] = 1.0f;
    for (size_t i = 0; i < rest; i++)
        for (size_t r = 0; r < ROWS; r++)
            by_row[r * ROWS + i] = x[i * ROWS + r];
    memset(spare, 0, outputs * ROWS * sizeof *spare);
    add_product(outputs, (struct product){ROWS, ROWS, 1, ROWS}, d, by_row, spare);
    for (size_t o = 0; o < outputs; o++) {
        for (size_t i = 0; i < rest; i++)
            grad[o * inputs + first + i] += spare[o * ROWS + i];
        grad[outputs * inputs + o] += spare[o * ROWS + rest];
    }
}

/* From outputs that have been replaced by their gradient `d`. Adds to `grad` unless that is NULL, and replaces the last
 * `wanted` inputs by their gradient. `spare` has room for the widest layer. */
static void backward(const struct perceptron *net, const float *data, float *d, float *grad, size_t wanted, float *spare)
{
    size_t at = parameters_of(net);
    float *z = d;
    for (size_t l = net->depth; l-- > 0;) {
        size_t inputs = (size_t)net->widths[l], outputs = (size_t)net->widths[l + 1], first = l ? 0 : inputs - wanted;
        float *x = z - inputs * ROWS;
        at -= outputs * (inputs + 1);
        if (grad)
            add_gradient(inputs, outputs, x, d, grad + at, spare);
        memset(x + first * ROWS, 0, (inputs - first) * ROWS * sizeof *x);
        add_product(inputs - first, (struct product){outputs, 1, inputs, ROWS}, data + at + first, d, x + first * ROWS);
        if (l == 0)
            return;
        d = x;
        z = x - (inputs + 1) * ROWS;
        for (size_t i = 0; i < inputs * ROWS; i++) {
            float through = d[i];
            d[i] = z[i] <= 0.0f ? 0.0f : through;
        }
        through_norm(inputs, z, z + inputs * ROWS, d);
    }
}

#endif
