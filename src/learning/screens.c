#include "kernels.h"

#include <math.h>
#include <string.h>

#include "vectors.h"

enum { WORD = 8, MOST_TAPS = 4, FRAME = FRAME_SIDE * FRAME_SIDE };

INLINE int lines_differ(const uint8_t *one, const uint8_t *other)
{
    uint8_t any = 0;
    for (size_t x = 0; x < SCREEN_WIDTH; x++)
        any |= one[x] ^ other[x];
    return any;
}

int to_grey(size_t height, const uint8_t *screen, const int16_t *palette, uint8_t *restrict kept,
            uint8_t *restrict grey)
{
    for (size_t line = 0; line < height * SCREEN_WIDTH; line += SCREEN_WIDTH) {
        if (!lines_differ(screen + line, kept + line))
            continue;
        for (size_t word = line; word < line + SCREEN_WIDTH; word += WORD) {
            if (memcmp(screen + word, kept + word, WORD) == 0)
                continue;
            for (size_t p = word; p < word + WORD; p++) {
                if (palette[screen[p]] < 0)
                    return 0;
                grey[p] = (uint8_t)palette[kept[p] = screen[p]];
            }
        }
    }
    return 1;
}

/* Along one axis, the screen's pixels under a pixel of the frame, and the share of it that each covers. */
struct cell {
    size_t at[MOST_TAPS];
    float share[MOST_TAPS];
};

INLINE struct cell cell_of(int index, int length)
{
    struct cell cell;
    /* In units that make a frame's pixel `length` long, and a screen's FRAME_SIDE. */
    int begin = index * length, end = begin + length;
    for (int k = 0; k < MOST_TAPS; k++) {
        int at = (begin < end ? begin : end - 1) / FRAME_SIDE, edge = (at + 1) * FRAME_SIDE;
        edge = edge < end ? edge : end;
        cell.at[k] = (size_t)at;
        cell.share[k] = (float)(edge - begin) / (float)length;
        begin = edge;
    }
    return cell;
}

/* Many means lie halfway between two bytes. Sums in float32, along lines first, round them as ALE's resize does. */
INLINE uint8_t mean_of(const uint8_t *screen, const struct cell *down, const struct cell *across)
{
    float sum = 0.0f;
    for (size_t i = 0; i < MOST_TAPS && down->share[i] > 0.0f; i++) {
        float line = 0.0f;
        for (size_t j = 0; j < SCREEN_WIDTH / FRAME_SIDE + 2; j++)
            line += (float)screen[down->at[i] * SCREEN_WIDTH + across->at[j]] * across->share[j];
        sum += line * down->share[i];
    }
    return (uint8_t)lrintf(sum);
}

/* Pools one line. Returns a bit for each word of it that changed. */
INLINE uint32_t pool_line(const uint8_t *one, const uint8_t *other, uint8_t *restrict pooled)
{
    uint8_t line[SCREEN_WIDTH];
    uint32_t changed = 0;
    for (size_t x = 0; x < SCREEN_WIDTH; x++)
        line[x] = one[x] > other[x] ? one[x] : other[x];
    if (!lines_differ(line, pooled))
        return 0;
    for (size_t word = 0; word < SCREEN_WIDTH / WORD; word++)
        changed |= (uint32_t)(memcmp(line + word * WORD, pooled + word * WORD, WORD) != 0) << word;
    memcpy(pooled, line, sizeof line);
    return changed;
}

void push_frame(size_t height, const uint8_t *one, const uint8_t *other, uint8_t *restrict pooled,
                uint8_t *restrict stack)
{
    uint32_t changed[TALLEST_SCREEN], under[FRAME_SIDE];
    struct cell across[FRAME_SIDE];
    for (size_t y = 0, at = 0; y < height; y++, at += SCREEN_WIDTH)
        changed[y] = pool_line(one + at, other + at, pooled + at);
    for (int x = 0; x < FRAME_SIDE; x++) {
        across[x] = cell_of(x, SCREEN_WIDTH);
        under[x] = 1u << across[x].at[0] / WORD | 1u << across[x].at[MOST_TAPS - 1] / WORD;
    }
    memmove(stack, stack + FRAME, (STACKED - 1) * FRAME);
    uint8_t *frame = stack + (STACKED - 1) * FRAME;
    for (int y = 0; y < FRAME_SIDE; y++) {
        struct cell down = cell_of(y, (int)height);
        uint32_t words = 0;
        for (size_t k = 0; k < MOST_TAPS; k++)
            words |= changed[down.at[k]];
        for (int x = 0; words && x < FRAME_SIDE; x++)
            if (words & under[x])
                frame[y * FRAME_SIDE + x] = mean_of(pooled, &down, across + x);
    }
}
