/* The Python binding of delta.h and sparse.h. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

#define ERRORS "Raises TypeError for a wrong type, ValueError for a wrong size, layout, overlap or order of calls. Local."

/* Within these, coordinates fit 16 bits, offsets 32 bits, and sizes 64 bits. */
enum { LONGEST_SIDE = 4096, LARGEST_COUNT = 1 << 24 };
static const char CAPSULE[] = "gala_mpi._native.delta";

struct handle {
    struct delta_shape shape;
    struct delta *chain;
    /* The rows that the rollout has so far, and whether a thread is in a kernel. */
    size_t rows;
    int busy;
};

static void free_handle(PyObject *capsule)
{
    struct handle *handle = PyCapsule_GetPointer(capsule, CAPSULE);
    if (handle->chain)
        kernels->delta_free(handle->chain);
    PyMem_Free(handle);
}

static int take_handle(PyObject *object, void *out)
{
    if (!PyCapsule_IsValid(object, CAPSULE)) {
        PyErr_SetString(PyExc_TypeError, "chain: expected the result of delta_chain");
        return 0;
    }
    *(struct handle **)out = PyCapsule_GetPointer(object, CAPSULE);
    return 1;
}

static int require_rows(const struct handle *handle, size_t rows)
{
    if (handle->busy)
        PyErr_SetString(PyExc_ValueError, "chain: another thread is using it");
    else if (handle->rows < rows)
        PyErr_Format(PyExc_ValueError, "chain: expected a rollout of %zu rows, got %zu", rows, handle->rows);
    else
        return 0;
    return -1;
}

static int take_size(PyObject *object, const char *name, size_t most, size_t *size)
{
    long long value;
    int status = take_integer(object, name, 1, (long long)most, &value);
    *size = (size_t)value;
    return status;
}

/* Completes a convolution of which the input is known. */
static int take_convolution(PyObject *object, struct convolution *is)
{
    PyObject *outputs, *side, *stride;
    if (!PyTuple_Check(object)) {
        PyErr_SetString(PyExc_TypeError, "layers: expected tuples (outputs, side, stride)");
        return -1;
    }
    if (!PyArg_ParseTuple(object, "OOO", &outputs, &side, &stride) ||
        take_size(outputs, "outputs", MOST_TERMS, &is->outputs) < 0 ||
        take_size(side, "side", is->height < is->width ? is->height : is->width, &is->side) < 0 ||
        take_size(stride, "stride", LONGEST_SIDE, &is->stride) < 0)
        return -1;
    is->down = (is->height - is->side) / is->stride + 1;
    is->across = (is->width - is->side) / is->stride + 1;
    if (is->outputs % STRIP == 0)
        return 0;
    PyErr_Format(PyExc_ValueError, "outputs: expected a multiple of %d, got %zu", STRIP, is->outputs);
    return -1;
}

PyDoc_STRVAR(chain_doc,
"delta_chain(steps, simulators, height, width, layers, /)\n--\n\n"
"The state of convolutions (outputs, side, stride) with ReLU, for rollouts of stacks of 4 frames.\n\n" ERRORS);

static PyObject *py_chain(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4], *layers;
    struct delta_shape shape = {0};
    struct convolution is = {.inputs = PLANES};

    if (!PyArg_ParseTuple(args, "OOOOO!", given, given + 1, given + 2, given + 3, &PyTuple_Type, &layers) ||
        take_size(given[0], "steps", LARGEST_COUNT, &shape.steps) < 0 ||
        take_size(given[1], "simulators", LARGEST_COUNT, &shape.simulators) < 0 ||
        take_size(given[2], "height", LONGEST_SIDE, &is.height) < 0 ||
        take_size(given[3], "width", LONGEST_SIDE, &is.width) < 0)
        return NULL;
    shape.depth = (size_t)PyTuple_Size(layers);
    if (shape.depth < 1 || shape.depth > MOST_LAYERS)
        return PyErr_Format(PyExc_ValueError, "layers: expected 1 to %d, got %zu", MOST_LAYERS, shape.depth);
    for (size_t l = 0; l < shape.depth; l++) {
        if (take_convolution(PyTuple_GetItem(layers, (Py_ssize_t)l), &is) < 0)
            return NULL;
        shape.layers[l] = is;
        is = (struct convolution){.height = is.down, .width = is.across, .inputs = is.outputs};
    }
    struct handle *handle = PyMem_Calloc(1, sizeof *handle);
    PyObject *capsule = handle ? PyCapsule_New(handle, CAPSULE, free_handle) : PyErr_NoMemory();
    if (capsule == NULL) {
        PyMem_Free(handle);
        return NULL;
    }
    handle->shape = shape;
    if ((handle->chain = kernels->delta_new(&shape)) != NULL)
        return capsule;
    Py_DECREF(capsule);
    return PyErr_NoMemory();
}

static int take_parameters(struct held *held, PyObject *sequence, const struct delta_shape *shape, enum access access,
                           struct parameters *out)
{
    PyObject *list = take_list(held, sequence);
    if (list == NULL)
        return -1;
    if ((size_t)PyList_Size(list) != 2 * shape->depth) {
        PyErr_Format(PyExc_ValueError, "expected a weight and a bias for each of %zu layers", shape->depth);
        return -1;
    }
    for (Py_ssize_t l = 0; l < (Py_ssize_t)shape->depth; l++) {
        struct convolution is = shape->layers[l];
        size_t weights = is.outputs * is.side * is.side * is.inputs;
        if ((out[l].weight = take_exactly(held, PyList_GetItem(list, 2 * l), "weight", "f", weights, access)) == NULL ||
            (out[l].bias = take_exactly(held, PyList_GetItem(list, 2 * l + 1), "bias", "f", is.outputs, access)) == NULL)
            return -1;
    }
    return 0;
}

static size_t features_of(const struct delta_shape *shape)
{
    struct convolution last = shape->layers[shape->depth - 1];
    return last.outputs * last.down * last.across;
}

PyDoc_STRVAR(forward_doc,
"delta_forward(chain, first, parameters, mean, factor, farthest, stacks, out, /)\n--\n\n"
"out (n, C, h, w) <- the chain on uint8 stacks (n, 4, H, W), scaled as by normalise_frames. They are the rows from\n"
"`first` on, which come in order. Row 0 begins a rollout with each layer's weight (channels last) and bias.\n\n" ERRORS);

static PyObject *py_forward(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[5];
    struct handle *handle;
    struct parameters parameters[MOST_LAYERS];
    struct scaling scaling;
    struct taken *stacks;
    Py_ssize_t first;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O&nOOOfOO", take_handle, &handle, &first, given, given + 1, given + 2, &scaling.farthest,
                          given + 3, given + 4))
        return NULL;
    const struct delta_shape *shape = &handle->shape;
    size_t pixels = shape->layers->height * shape->layers->width, features = features_of(shape);
    if (take_parameters(&held, given[0], shape, READ, parameters) < 0 ||
        (scaling.mean = take_exactly(&held, given[1], "mean", "f", pixels, READ)) == NULL ||
        (scaling.factor = take_exactly(&held, given[2], "factor", "f", pixels, READ)) == NULL ||
        (stacks = take(&held, given[3], "stacks", "B", READ)) == NULL)
        return finish(&held, NULL);
    size_t count = items_in(stacks) / (PLANES * pixels), most = (shape->steps + 1) * shape->simulators;
    if (count == 0 || items_in(stacks) % (PLANES * pixels))
        return finish(&held, PyErr_Format(PyExc_ValueError, "stacks: expected whole stacks of 4 x %zu pixels", pixels));
    float *out = take_exactly(&held, given[4], "out", "f", count * features, WRITE);
    if (out == NULL || require_rows(handle, 0) < 0)
        return finish(&held, NULL);
    if ((first != 0 && (size_t)first != handle->rows) || (size_t)first + count > most)
        return finish(&held, PyErr_Format(PyExc_ValueError, "first: expected 0 or %zu, and at most %zu rows in all",
                                          handle->rows, most));
    const uint8_t *stack = stacks->view.buf;
    int status;
    handle->busy = 1;
    Py_BEGIN_ALLOW_THREADS
    status = first == 0 ? kernels->delta_begin(handle->chain, parameters, scaling, stack) : 0;
    for (size_t r = 0; r < count && status == 0; r++)
        status = kernels->delta_forward(handle->chain, (size_t)first + r, scaling, stack + r * PLANES * pixels,
                                        out + r * features);
    Py_END_ALLOW_THREADS
    handle->busy = 0;
    handle->rows = status < 0 ? 0 : (size_t)first + count;
    return finish(&held, status < 0 ? PyErr_NoMemory() : Py_NewRef(Py_None));
}

PyDoc_STRVAR(backward_doc,
"delta_backward(chain, above, gradients, /)\n--\n\n"
"Add to the parameters' gradients. above (steps * simulators, C, h, w) is the one before the last ReLU.\n\n" ERRORS);

static PyObject *py_backward(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[2];
    struct handle *handle;
    struct parameters gradients[MOST_LAYERS];
    const float *above;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O&OO", take_handle, &handle, given, given + 1))
        return NULL;
    size_t rows = handle->shape.steps * handle->shape.simulators;
    if ((above = take_exactly(&held, given[0], "above", "f", rows * features_of(&handle->shape), READ)) == NULL ||
        take_parameters(&held, given[1], &handle->shape, WRITE, gradients) < 0 || require_rows(handle, rows) < 0)
        return finish(&held, NULL);
    handle->busy = 1;
    Py_BEGIN_ALLOW_THREADS
    kernels->delta_backward(handle->chain, above, gradients);
    Py_END_ALLOW_THREADS
    handle->busy = 0;
    return finish(&held, Py_NewRef(Py_None));
}

/* The arguments (chain, out): a float for each input channel of each layer, after step 0. */
static float *take_channels(struct held *held, PyObject *args, struct handle **handle)
{
    PyObject *given;
    size_t channels = 0;
    if (!PyArg_ParseTuple(args, "O&O", take_handle, handle, &given))
        return NULL;
    for (size_t l = 0; l < (*handle)->shape.depth; l++)
        channels += (*handle)->shape.layers[l].inputs;
    float *out = take_exactly(held, given, "out", "f", channels, WRITE);
    return out == NULL || require_rows(*handle, (*handle)->shape.simulators) < 0 ? NULL : out;
}

PyDoc_STRVAR(means_doc,
"delta_means(chain, out, /)\n--\n\n"
"out <- the mean in step 0 of each input channel of each layer.\n\n" ERRORS);

static PyObject *py_means(PyObject *Py_UNUSED(module), PyObject *args)
{
    struct handle *handle;
    struct held held;

    begin(&held);
    float *out = take_channels(&held, args, &handle);
    if (out == NULL)
        return finish(&held, NULL);
    kernels->delta_means(handle->chain, out);
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(active_doc,
"delta_active(chain, out, /)\n--\n\n"
"out <- for each input channel of each layer, 0 if it was 0 throughout the rollout, else 1.\n\n" ERRORS);

static PyObject *py_active(PyObject *Py_UNUSED(module), PyObject *args)
{
    struct handle *handle;
    struct held held;

    begin(&held);
    float *out = take_channels(&held, args, &handle);
    if (out == NULL)
        return finish(&held, NULL);
    kernels->delta_active(handle->chain, handle->rows, out);
    return finish(&held, Py_NewRef(Py_None));
}

static int take_linear(struct held *held, PyObject *inputs, PyObject *matrix, struct linear *layer)
{
    struct taken *x, *weight;
    if ((x = take_float32(held, inputs, "x", READ)) == NULL || (weight = take_float32(held, matrix, "weight", READ)) == NULL)
        return -1;
    const Py_ssize_t *shape = weight->view.shape;
    if (x->view.ndim != 2 || weight->view.ndim != 2 || x->view.shape[1] != shape[0] || shape[0] == 0 ||
        shape[1] % STRIP || shape[1] > LARGEST_COUNT) {
        PyErr_Format(PyExc_ValueError, "expected x (n, inputs) and weight (inputs, a multiple of %d)", STRIP);
        return -1;
    }
    *layer = (struct linear){(size_t)x->view.shape[0], (size_t)shape[0], (size_t)shape[1], x->view.buf, weight->view.buf};
    return 0;
}

PyDoc_STRVAR(linear_forward_doc,
"linear_forward(x, weight, bias, out, /)\n--\n\n"
"out <- relu(x @ weight + bias), for the outputs x (n, inputs) of a ReLU, whose zeros are skipped.\n\n" ERRORS);

static PyObject *py_linear_forward(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[4];
    struct linear layer;
    float *bias, *out;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO", given, given + 1, given + 2, given + 3) ||
        take_linear(&held, given[0], given[1], &layer) < 0 ||
        (bias = take_exactly(&held, given[2], "bias", "f", layer.outputs, READ)) == NULL ||
        (out = take_exactly(&held, given[3], "out", "f", layer.rows * layer.outputs, WRITE)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->linear_forward(layer, bias, out);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(linear_backward_doc,
"linear_backward(x, weight, above, by_weight, below, /)\n--\n\n"
"by_weight += x.T @ above, and below <- (above @ weight.T) * (x > 0), for x as in linear_forward.\n\n" ERRORS);

static PyObject *py_linear_backward(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[5];
    struct linear layer;
    float *above, *by_weight, *below;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOOO", given, given + 1, given + 2, given + 3, given + 4) ||
        take_linear(&held, given[0], given[1], &layer) < 0 ||
        (above = take_exactly(&held, given[2], "above", "f", layer.rows * layer.outputs, READ)) == NULL ||
        (by_weight = take_exactly(&held, given[3], "by_weight", "f", layer.inputs * layer.outputs, WRITE)) == NULL ||
        (below = take_exactly(&held, given[4], "below", "f", layer.rows * layer.inputs, WRITE)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->linear_backward(layer, above, by_weight, below);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

static PyMethodDef methods[] = {
    {"delta_chain", py_chain, METH_VARARGS, chain_doc},
    {"delta_forward", py_forward, METH_VARARGS, forward_doc},
    {"delta_backward", py_backward, METH_VARARGS, backward_doc},
    {"delta_means", py_means, METH_VARARGS, means_doc},
    {"delta_active", py_active, METH_VARARGS, active_doc},
    {"linear_forward", py_linear_forward, METH_VARARGS, linear_forward_doc},
    {"linear_backward", py_linear_backward, METH_VARARGS, linear_backward_doc},
    {NULL, NULL, 0, NULL},
};

int add_sparse(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
