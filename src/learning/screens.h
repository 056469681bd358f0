/* From an emulator's screens to a stack of frames. Each function keeps its last input, and redoes only what differs. */
#ifndef GALA_MPI_SCREENS_H
#define GALA_MPI_SCREENS_H

#include <stddef.h>
#include <stdint.h>

/* Screens are SCREEN_WIDTH wide and FRAME_SIDE to TALLEST_SCREEN high. */
enum { SCREEN_WIDTH = 160, FRAME_SIDE = 84, TALLEST_SCREEN = 3 * FRAME_SIDE, STACKED = 4, COLOURS = 256 };

/* grey = palette[screen] and kept = screen, given that grey was palette[kept]. Returns 0, with that still true of
 * `kept`, on reaching a colour whose entry is negative. */
int to_grey(size_t height, const uint8_t *screen, const int16_t *palette, uint8_t *restrict kept, uint8_t *restrict grey);

/* pooled = max(one, other). The stack drops its first frame and gains `pooled`, resized by area. Its last frame must be
 * the resized `pooled` of before. */
void push_frame(size_t height, const uint8_t *one, const uint8_t *other, uint8_t *restrict pooled,
                uint8_t *restrict stack);

#endif
