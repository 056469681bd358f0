/* The Python binding of moments.h. */
#include "arguments.h"
#include "module.h"
#include "moments.h"

#include <string.h>

#define ERRORS "All are float64. Raises TypeError for a wrong type, ValueError for a wrong size, layout or overlap. Local."

PyDoc_STRVAR(update_doc,
"update_moments(rows, count, mean, squares, /)\n--\n\n"
"Take rows (N, n) into running statistics (n,), in place.\n\n" ERRORS);

static PyObject *py_update(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4];
    struct taken *rows;
    double *moments[3];
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO", given, given + 1, given + 2, given + 3) ||
        (rows = take_aligned(&held, given[0], "rows", "d", READ)) == NULL)
        return finish(&held, NULL);
    if (rows->view.ndim != 2 || rows->view.shape[0] < 1)
        return finish(&held, PyErr_Format(PyExc_ValueError, "rows: expected the shape (N, n), with N above 0"));
    size_t n = (size_t)rows->view.shape[1];
    for (int m = 0; m < 3; m++)
        if ((moments[m] = take_exactly(&held, given[m + 1], "moments", "d", n, WRITE)) == NULL)
            return finish(&held, NULL);
    update_moments(n, (size_t)rows->view.shape[0], rows->view.buf, moments[0], moments[1], moments[2]);
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(within_doc,
"all_within(rows, lower, upper, /)\n--\n\n"
"Whether no value of rows (N, n) is below `lower` or above `upper` (n,).\n\n" ERRORS);

static PyObject *py_within(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[3];
    struct taken *rows;
    double *lower, *upper;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOO", given, given + 1, given + 2) ||
        (rows = take_aligned(&held, given[0], "rows", "d", READ)) == NULL)
        return finish(&held, NULL);
    if (rows->view.ndim != 2)
        return finish(&held, PyErr_Format(PyExc_ValueError, "rows: expected the shape (N, n)"));
    size_t n = (size_t)rows->view.shape[1];
    if ((lower = take_exactly(&held, given[1], "lower", "d", n, READ)) == NULL ||
        (upper = take_exactly(&held, given[2], "upper", "d", n, READ)) == NULL)
        return finish(&held, NULL);
    return finish(&held, PyBool_FromLong(all_within(n, (size_t)rows->view.shape[0], rows->view.buf, lower, upper)));
}

PyDoc_STRVAR(deviations_doc,
"deviations(count, mean, squares, out, floor, /)\n--\n\n"
"out (n,) <- sqrt(variance + min(relative * mean**2 + least, most)), for floor = (relative, least, most).\n\n" ERRORS);

static PyObject *py_deviations(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4];
    struct taken *count;
    double *mean, *squares, *out, relative, least, most;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO(ddd)", given, given + 1, given + 2, given + 3, &relative, &least, &most) ||
        (count = take_aligned(&held, given[0], "count", "d", READ)) == NULL ||
        (mean = take_exactly(&held, given[1], "mean", "d", items_in(count), READ)) == NULL ||
        (squares = take_exactly(&held, given[2], "squares", "d", items_in(count), READ)) == NULL ||
        (out = take_exactly(&held, given[3], "out", "d", items_in(count), WRITE)) == NULL)
        return finish(&held, NULL);
    deviations(items_in(count), count->view.buf, mean, squares, relative, least, most, out);
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(merge_doc,
"merge_moments(moments, payloads, weights, /)\n--\n\n"
"Merge into `moments` (3, n), float64, those with which the payloads end, but for values that are not finite.\n\n"
"payloads: bytes at any address. weights: a number for each; `moments` keep what is left of 1. Raises TypeError for a\n"
"wrong type, ValueError for a wrong size or layout. Local.");

static PyObject *py_merge(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[3], *payloads, *shares;
    struct taken *own;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOO", given, given + 1, given + 2) ||
        (own = take_aligned(&held, given[0], "moments", "d", WRITE)) == NULL ||
        (payloads = take_list(&held, given[1])) == NULL || (shares = take_list(&held, given[2])) == NULL)
        return finish(&held, NULL);
    if (own->view.ndim != 2 || own->view.shape[0] != 3 || PyList_Size(payloads) != PyList_Size(shares))
        return finish(&held, PyErr_Format(PyExc_ValueError, "moments: expected the shape (3, n), and a weight a payload"));
    size_t k = 1 + (size_t)PyList_Size(payloads), size = items_in(own), bytes = size * sizeof(double);
    double *weights = reserve(&held, k * (1 + size), sizeof(double)), others = 0.0;
    if (weights == NULL)
        return finish(&held, NULL);
    double *populations = memcpy(weights + k, own->view.buf, bytes);
    for (size_t p = 1; p < k; p++) {
        struct taken *one;
        others += weights[p] = PyFloat_AsDouble(PyList_GetItem(shares, (Py_ssize_t)p - 1));
        if (PyErr_Occurred() ||
            (one = take(&held, PyList_GetItem(payloads, (Py_ssize_t)p - 1), "payloads", "B", READ)) == NULL)
            return finish(&held, NULL);
        if (items_in(one) < bytes)
            return finish(&held, PyErr_Format(PyExc_ValueError, "payloads: expected %zu bytes at least", bytes));
        memcpy(populations + p * size, (char *)one->view.buf + items_in(one) - bytes, bytes);
    }
    weights[0] = 1.0 - others;
    merge_moments(size / 3, k, populations, weights, own->view.buf);
    return finish(&held, Py_NewRef(Py_None));
}

static PyMethodDef methods[] = {
    {"update_moments", py_update, METH_VARARGS, update_doc},
    {"all_within", py_within, METH_VARARGS, within_doc},
    {"deviations", py_deviations, METH_VARARGS, deviations_doc},
    {"merge_moments", py_merge, METH_VARARGS, merge_doc},
    {NULL, NULL, 0, NULL},
};

int add_moments(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
