/* Atomics on words that processes share, for Python. */
#include <limits.h>
#include <stdatomic.h>
#include <stdint.h>

#include "arguments.h"
#include "module.h"

/* Their atomics must be the processor's own, not a lock inside one process. */
_Static_assert(ATOMIC_LLONG_LOCK_FREE == 2 && sizeof(_Atomic long long) == sizeof(int64_t),
               "64-bit atomics are not lock-free here");

static _Atomic long long *take_word(struct held *held, PyObject *object, enum access access)
{
    struct taken *word = take(held, object, "word", "Blq", access);
    if (word == NULL)
        return NULL;
    if (word->view.len == sizeof(int64_t) && (uintptr_t)word->view.buf % sizeof(int64_t) == 0)
        return word->view.buf;
    PyErr_Format(PyExc_ValueError, "word: expected 8 bytes at a multiple of 8, got %zd", word->view.len);
    return NULL;
}

PyDoc_STRVAR(swap_doc,
"swap(word, value)\n--\n\n"
"Atomically write a 64-bit integer in memory that processes share, and return what was there before.\n\n"
"word: writable buffer of 8 bytes, at a multiple of 8. Stores of this thread before it are seen by whoever sees\n"
"`value`, through `swap` or `load`; loads after it see what came before the value that it returns. Raises TypeError or\n"
"ValueError. Local.");

static PyObject *py_swap(PyObject *Py_UNUSED(module), PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"word", "value", NULL};
    PyObject *object, *value_object;
    long long value;
    _Atomic long long *word;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OO", names, &object, &value_object) ||
        take_integer(value_object, "value", LLONG_MIN, LLONG_MAX, &value) < 0 ||
        (word = take_word(&held, object, WRITE)) == NULL)
        return finish(&held, NULL);
    return finish(&held, PyLong_FromLongLong(atomic_exchange(word, value)));
}

PyDoc_STRVAR(load_doc,
"load(word)\n--\n\n"
"Atomically read a 64-bit integer in memory that processes share; see `swap`.\n\n"
"word: buffer of 8 bytes, at a multiple of 8. Raises TypeError or ValueError. Local.");

static PyObject *py_load(PyObject *Py_UNUSED(module), PyObject *object)
{
    struct held held;

    begin(&held);
    _Atomic long long *word = take_word(&held, object, READ);
    return finish(&held, word == NULL ? NULL : PyLong_FromLongLong(atomic_load(word)));
}

PyDoc_STRVAR(fence_doc,
"fence()\n--\n\n"
"A full memory barrier: this thread's loads and stores before it take effect before those after it. Local.");

static PyObject *py_fence(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    atomic_thread_fence(memory_order_seq_cst);
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    {"swap", (PyCFunction)(void (*)(void))py_swap, METH_VARARGS | METH_KEYWORDS, swap_doc},
    {"load", py_load, METH_O, load_doc},
    {"fence", py_fence, METH_NOARGS, fence_doc},
    {NULL, NULL, 0, NULL},
};

int add_words(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
