/* The Python binding of screens.h. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

#define ERRORS "Screens are uint8 (84 to 252, 160). Raises TypeError for a wrong type, ValueError for a wrong size,\n" \
               "layout or overlap. Local."

static const uint8_t *take_screen(struct held *held, PyObject *object, size_t *height)
{
    struct taken *screen = take(held, object, "screen", "B", READ);
    if (screen == NULL)
        return NULL;
    *height = items_in(screen) / SCREEN_WIDTH;
    if (screen->view.ndim == 2 && screen->view.shape[1] == SCREEN_WIDTH && *height >= FRAME_SIDE && *height <= TALLEST_SCREEN)
        return screen->view.buf;
    PyErr_Format(PyExc_ValueError, "screen: expected the shape (%d to %d, %d)", FRAME_SIDE, TALLEST_SCREEN, SCREEN_WIDTH);
    return NULL;
}

PyDoc_STRVAR(grey_doc,
"to_grey(screen, palette, kept, grey, /)\n--\n\n"
"grey <- palette[screen] and kept <- screen, where screen differs from kept. Stops and returns False at a colour\n"
"whose entry in the int16 palette (256,) is negative.\n\n" ERRORS);

static PyObject *py_grey(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4];
    const uint8_t *screen;
    const int16_t *palette;
    uint8_t *kept, *grey;
    size_t height;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO", given, given + 1, given + 2, given + 3) ||
        (screen = take_screen(&held, given[0], &height)) == NULL ||
        (palette = take_exactly(&held, given[1], "palette", "h", COLOURS, READ)) == NULL ||
        (kept = take_exactly(&held, given[2], "kept", "B", height * SCREEN_WIDTH, WRITE)) == NULL ||
        (grey = take_exactly(&held, given[3], "grey", "B", height * SCREEN_WIDTH, WRITE)) == NULL)
        return finish(&held, NULL);
    return finish(&held, PyBool_FromLong(kernels->to_grey(height, screen, palette, kept, grey)));
}

PyDoc_STRVAR(push_doc,
"push_frame(screen, other, pooled, stack, /)\n--\n\n"
"pooled <- maximum(screen, other), which is resized by area and shifted into stack (4, 84, 84) from its end.\n"
"pooled and stack must be zeros, or as the last call left them.\n\n" ERRORS);

static PyObject *py_push(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4];
    const uint8_t *screen, *other;
    uint8_t *pooled, *stack;
    size_t height;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO", given, given + 1, given + 2, given + 3) ||
        (screen = take_screen(&held, given[0], &height)) == NULL ||
        (other = take_exactly(&held, given[1], "other", "B", height * SCREEN_WIDTH, READ)) == NULL ||
        (pooled = take_exactly(&held, given[2], "pooled", "B", height * SCREEN_WIDTH, WRITE)) == NULL ||
        (stack = take_exactly(&held, given[3], "stack", "B", STACKED * FRAME_SIDE * FRAME_SIDE, WRITE)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->push_frame(height, screen, other, pooled, stack);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

static PyMethodDef methods[] = {
    {"to_grey", py_grey, METH_VARARGS, grey_doc},
    {"push_frame", py_push, METH_VARARGS, push_doc},
    {NULL, NULL, 0, NULL},
};

int add_screens(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
