/* Touching a file from a thread without Python, while compiled code holds the interpreter's lock. */
#ifndef GALA_MPI_TOUCH_H
#define GALA_MPI_TOUCH_H

enum { TOUCH_PATH_BYTES = 4096 };

/* From two seconds on at the latest, touch `path` every second until the next call; with "" not at all. The path is
 * shorter than TOUCH_PATH_BYTES. To be called with the interpreter's lock held. Returns -1 if no thread can be started. */
int touch_if_late(const char *path);

#endif
