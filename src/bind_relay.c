/* The Python binding of relay.h. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

PyDoc_STRVAR(relay_doc,
"relay(grad, sums, own, seen, /)\n--\n\n"
"Add a gradient to row `own` of running sums, and replace it with the mean of what the rows have gained.\n\n"
"grad: float32 (n,). sums: uint32 (rows, more than n). seen: uint32 (n + 1,), the rows' total at the last call. Returns\n"
"the number of gradients gained; 0, with nothing changed, if grad is not finite. Raises TypeError for a wrong type,\n"
"ValueError for a wrong size, row, layout or overlap. Local.");

static PyObject *py_relay(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[3];
    Py_ssize_t own;
    struct taken *grad, *sums;
    uint32_t *seen;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOnO", given, given + 1, &own, given + 2) ||
        (grad = take_float32(&held, given[0], "grad", WRITE)) == NULL ||
        (sums = take_aligned(&held, given[1], "sums", "I", WRITE)) == NULL || refuse_overlap(sums, grad) < 0 ||
        (seen = take_exactly(&held, given[2], "seen", "I", floats_in(grad) + 1, WRITE)) == NULL)
        return finish(&held, NULL);
    const Py_ssize_t *shape = sums->view.shape;
    if (sums->view.ndim != 2 || own < 0 || own >= shape[0] || (size_t)shape[1] <= floats_in(grad))
        return finish(&held, PyErr_Format(PyExc_ValueError, "sums: expected rows longer than grad, of which own is one"));
    return finish(&held, PyLong_FromUnsignedLong(kernels->relay(floats_in(grad), grad->view.buf, (size_t)shape[0],
                                                                (size_t)shape[1], (size_t)own, sums->view.buf, seen)));
}

static PyMethodDef methods[] = {
    {"relay", py_relay, METH_VARARGS, relay_doc},
    {NULL, NULL, 0, NULL},
};

int add_relay(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
