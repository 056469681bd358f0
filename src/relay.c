#include "kernels.h"

#include <math.h>
#include <string.h>

#include "vectors.h"

/* A value is at most 2^19 units, so the sum of fewer than 4,096 fits a signed word. The margin is for those that are
 * written while a reader is at work. A unit is below Adam's usual epsilon. */
static const float UNITS = 0x1p17f, LARGEST = 4.0f;
enum { MOST_GRADIENTS = 3000, MOST_ROUNDS = 8, TILE = 1024 };

/* Of the magnitudes, by their bits: not finite if any is not. */
INLINE float largest_of(size_t count, const float *values)
{
    union { int32_t bits; float value; } most = {0}, one;
    int32_t found = 0;
    for (size_t i = 0; i < count; i++) {
        memcpy(&one.bits, values + i, sizeof one.bits);
        int32_t bits = one.bits & INT32_MAX;
        found = bits > found ? bits : found;
    }
    most.bits = found;
    return most.value;
}

INLINE uint32_t gradients_in(size_t rows, size_t stride, const volatile uint32_t *counts)
{
    uint32_t total = 0;
    for (size_t r = 0; r < rows; r++)
        total += counts[r * stride];
    return total;
}

uint32_t relay(size_t count, float *restrict grad, size_t rows, size_t stride, size_t own, uint32_t *restrict sums,
               uint32_t *restrict seen)
{
    float largest = largest_of(count, grad);
    if (!isfinite(largest))
        return 0;
    float scale = largest > LARGEST ? UNITS * LARGEST / largest : UNITS;
    uint32_t *mine = sums + own * stride;
    for (size_t i = 0; i < count; i++)
        mine[i] += (uint32_t)(int32_t)(grad[i] * scale + copysignf(0.5f, grad[i]));
    mine[count]++;
    uint32_t before = seen[count], gained = (seen[count] = gradients_in(rows, stride, sums + count)) - before;
    /* After a pause a rank catches up by mixing. A huge gradient would only inflate Adam's mean square. */
    float share = 1.0f / UNITS / (gained > MOST_ROUNDS * rows ? (float)gained / MOST_ROUNDS : (float)rows);
    for (size_t begin = 0; begin < count; begin += TILE) {
        size_t length = count - begin < TILE ? count - begin : TILE;
        uint32_t total[TILE];
        memcpy(total, sums + begin, length * sizeof *total);
        for (size_t r = 1; r < rows; r++)
            for (size_t i = 0; i < length; i++)
                total[i] += sums[r * stride + begin + i];
        for (size_t i = 0; i < length; i++) {
            grad[begin + i] = (float)(int32_t)(total[i] - seen[begin + i]) * share;
            seen[begin + i] = total[i];
        }
    }
    /* Counted again: this process may have been suspended within the loop. */
    if (gradients_in(rows, stride, sums + count) - before > MOST_GRADIENTS)
        memset(grad, 0, count * sizeof *grad);
    return gained;
}
