/* The Python binding of learn.h. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

/* Take the buffer for `frames` with the planes of a pixel side by side. */
static struct taken *take_interleaved(struct held *held, PyObject *object, const struct taken *frames)
{
    struct taken *out = take_aligned(held, object, "out", "fH", WRITE);
    if (out == NULL)
        return NULL;
    const Py_ssize_t *in_shape = frames->view.shape, *out_shape = out->view.shape;
    if (frames->view.ndim != 4 || out->view.ndim != 4 || out_shape[0] != in_shape[0] || out_shape[1] != in_shape[2] ||
        out_shape[2] != in_shape[3] || out_shape[3] != in_shape[1]) {
        PyErr_Format(PyExc_ValueError, "out: expected the shape (n, height, width, planes) for frames (n, planes, "
                                       "height, width)");
        return NULL;
    }
    return refuse_overlap_with_earlier(held, out) < 0 ? NULL : out;
}

PyDoc_STRVAR(scale_frames_doc,
"scale_frames(frames, out)\n--\n\n"
"out <- frames / 255, with the planes of a pixel side by side.\n\n"
"frames: C-contiguous bytes (n, planes, height, width). out: writable C-contiguous buffer (n, height, width, planes)\n"
"of float32, or of uint16 for the bits of bfloat16. Raises TypeError for a wrong type, ValueError for a wrong shape,\n"
"layout or overlap. Local.");

static PyObject *py_scale_frames(PyObject *Py_UNUSED(module), PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"frames", "out", NULL};
    PyObject *frames_object, *out_object;
    struct taken *frames, *out;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OO", names, &frames_object, &out_object) ||
        (frames = take(&held, frames_object, "frames", "B", READ)) == NULL ||
        (out = take_interleaved(&held, out_object, frames)) == NULL)
        return finish(&held, NULL);
    const Py_ssize_t *in_shape = frames->view.shape;
    Py_BEGIN_ALLOW_THREADS
    size_t images = (size_t)in_shape[0], planes = (size_t)in_shape[1], pixels = (size_t)(in_shape[2] * in_shape[3]);
    if (out->view.itemsize == sizeof(uint16_t))
        kernels->scale_frames_bfloat16(images, planes, pixels, frames->view.buf, out->view.buf);
    else
        kernels->scale_frames(images, planes, pixels, frames->view.buf, out->view.buf);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(normalise_frames_doc,
"normalise_frames(frames, out, mean, factor, farthest)\n--\n\n"
"out <- (frames - mean) * factor, within `farthest` of 0; a plane of zeros gives zeros.\n\n"
"frames, out: as for scale_frames, with 4 planes. mean, factor: float32 buffers of height * width values. Raises\n"
"TypeError for a wrong type, ValueError for a wrong shape, layout or overlap. Local.");

static PyObject *py_normalise_frames(PyObject *Py_UNUSED(module), PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"frames", "out", "mean", "factor", "farthest", NULL};
    PyObject *frames_object, *out_object, *mean_object, *factor_object;
    float farthest;
    struct taken *frames, *out, *mean, *factor;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OOOOf", names, &frames_object, &out_object, &mean_object,
                                     &factor_object, &farthest) ||
        (frames = take(&held, frames_object, "frames", "B", READ)) == NULL ||
        (mean = take_float32(&held, mean_object, "mean", READ)) == NULL ||
        (factor = take_float32(&held, factor_object, "factor", READ)) == NULL ||
        (out = take_interleaved(&held, out_object, frames)) == NULL)
        return finish(&held, NULL);
    const Py_ssize_t *shape = frames->view.shape;
    size_t images = (size_t)shape[0], pixels = (size_t)shape[2] * (size_t)shape[3];
    if (shape[1] != 4)
        return finish(&held, PyErr_Format(PyExc_ValueError, "frames: expected 4 planes, got %zd", shape[1]));
    if (floats_in(mean) != pixels || floats_in(factor) != pixels)
        return finish(&held, PyErr_Format(PyExc_ValueError, "mean, factor: expected %zu values each", pixels));
    Py_BEGIN_ALLOW_THREADS
    if (out->view.itemsize == sizeof(uint16_t))
        kernels->normalise_frames_bfloat16(images, pixels, frames->view.buf, mean->view.buf, factor->view.buf, farthest,
                                           out->view.buf);
    else
        kernels->normalise_frames(images, pixels, frames->view.buf, mean->view.buf, factor->view.buf, farthest,
                                  out->view.buf);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

/* Take a buffer of an optimiser's, the first of which says how long all are. */
static struct taken *take_as_long(struct held *held, PyObject *object, const char *name, enum access access)
{
    struct taken *taken = take_float32(held, object, name, access);
    if (taken == NULL)
        return NULL;
    if (taken->view.len != held->first->view.len) {
        PyErr_Format(PyExc_ValueError, "%s: expected %zd bytes, as data has, got %zd", name, held->first->view.len,
                     taken->view.len);
        return NULL;
    }
    return refuse_overlap_with_earlier(held, taken) < 0 ? NULL : taken;
}

PyDoc_STRVAR(rmsprop_doc,
"rmsprop(data, grad, square, scale, learning_rate, alpha, inside, outside)\n--\n\n"
"One step of RMSprop on `scale` times the gradient, in place.\n\n"
"data, square: writable float32 buffers (n,), the parameters and the running mean of squares; grad: float32 buffer\n"
"(n,). square <- alpha * square + (1 - alpha) * g * g, then data <- data - learning_rate * g / (sqrt(square + inside)\n"
"+ outside): epsilon is `outside` in torch.optim.RMSprop, and `inside` in TensorFlow's. Raises TypeError for a wrong\n"
"type, ValueError for a wrong length, layout or overlap. Local.");

static PyObject *py_rmsprop(PyObject *Py_UNUSED(module), PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"data", "grad", "square", "scale", "learning_rate", "alpha", "inside", "outside", NULL};
    PyObject *data_object, *grad_object, *square_object;
    float scale, learning_rate, inside, outside;
    double alpha;
    struct taken *data, *grad, *square;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OOOffdff", names, &data_object, &grad_object, &square_object,
                                     &scale, &learning_rate, &alpha, &inside, &outside) ||
        (data = take_float32(&held, data_object, "data", WRITE)) == NULL ||
        (grad = take_as_long(&held, grad_object, "grad", READ)) == NULL ||
        (square = take_as_long(&held, square_object, "square", WRITE)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->rmsprop(floats_in(data), data->view.buf, grad->view.buf, square->view.buf, scale, learning_rate, alpha,
                     inside, outside);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(squared_norm_doc,
"squared_norm(values, /)\n--\n\n"
"The sum of squares of a float32 buffer; it may be infinite beyond float32. Raises TypeError or ValueError. Local.");

static PyObject *py_squared_norm(PyObject *Py_UNUSED(module), PyObject *object)
{
    struct held held;

    begin(&held);
    struct taken *values = take_float32(&held, object, "values", READ);
    return finish(&held, values ? PyFloat_FromDouble(kernels->squared_norm(floats_in(values), values->view.buf)) : NULL);
}

PyDoc_STRVAR(adam_doc,
"adam(data, grad, mean, square, scale, learning_rate, beta1, beta2, epsilon)\n--\n\n"
"One step of Adam on `scale` times the gradient, in place, without correction for bias.\n\n"
"data, mean, square: writable float32 buffers (n,), the parameters and the running means of gradients and of their\n"
"squares; grad: float32 buffer (n,). mean <- beta1 * mean + (1 - beta1) * g and square <- beta2 * square +\n"
"(1 - beta2) * g * g, then data <- data - learning_rate * mean / (sqrt(square) + epsilon). Raises TypeError for a wrong\n"
"type, ValueError for a wrong length, layout or overlap. Local.");

static PyObject *py_adam(PyObject *Py_UNUSED(module), PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"data",          "grad",  "mean",  "square",  "scale",
                            "learning_rate", "beta1", "beta2", "epsilon", NULL};
    PyObject *data_object, *grad_object, *mean_object, *square_object;
    float scale, learning_rate, epsilon;
    double beta1, beta2;
    struct taken *data, *grad, *mean, *square;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OOOOffddf", names, &data_object, &grad_object, &mean_object,
                                     &square_object, &scale, &learning_rate, &beta1, &beta2, &epsilon) ||
        (data = take_float32(&held, data_object, "data", WRITE)) == NULL ||
        (grad = take_as_long(&held, grad_object, "grad", READ)) == NULL ||
        (mean = take_as_long(&held, mean_object, "mean", WRITE)) == NULL ||
        (square = take_as_long(&held, square_object, "square", WRITE)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->adam(floats_in(data), data->view.buf, grad->view.buf, mean->view.buf, square->view.buf, scale,
                  learning_rate, beta1, beta2, epsilon);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(lambda_returns_doc,
"lambda_returns(discounts, values, trace, returns, /)\n--\n\n"
"Turn the rewards in `returns` (T, N) into lambda-returns, by discounts (T, N) and values (T + 1, N); all float32.\n\n"
"Raises TypeError for a wrong type, ValueError for a wrong shape, layout or overlap. Local.");

static PyObject *py_lambda_returns(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *discounts_object, *values_object, *returns_object;
    struct taken *discounts;
    float trace, *values, *returns;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOfO", &discounts_object, &values_object, &trace, &returns_object) ||
        (discounts = take_float32(&held, discounts_object, "discounts", READ)) == NULL)
        return finish(&held, NULL);
    if (discounts->view.ndim != 2)
        return finish(&held, PyErr_Format(PyExc_ValueError, "discounts: expected the shape (T, N)"));
    size_t steps = (size_t)discounts->view.shape[0], count = (size_t)discounts->view.shape[1];
    if ((values = take_exactly(&held, values_object, "values", "f", (steps + 1) * count, READ)) == NULL ||
        (returns = take_exactly(&held, returns_object, "returns", "f", steps * count, WRITE)) == NULL)
        return finish(&held, NULL);
    kernels->lambda_returns(steps, count, discounts->view.buf, values, trace, returns);
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(centre_doc,
"centre(mean, weight, bias, by_weight=None, by_bias=None, /)\n--\n\n"
"bias += weight @ mean, and by_weight -= outer(by_bias, mean) if they are given. weight and by_weight are\n"
"(inputs, outputs) or (outputs, taps, inputs).\n\n"
"All are float32. Raises TypeError for a wrong type, ValueError for a wrong size, layout or overlap. Local.");

static PyObject *py_centre(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[5] = {[3] = Py_None, [4] = Py_None};
    struct taken *weight;
    float *mean, *sums;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOO|OO", given, given + 1, given + 2, given + 3, given + 4) ||
        (weight = take_float32(&held, given[1], "weight", READ)) == NULL)
        return finish(&held, NULL);
    if (weight->view.ndim != 2 && weight->view.ndim != 3)
        return finish(&held, PyErr_Format(PyExc_ValueError, "weight: expected 2 or 3 dimensions"));
    const Py_ssize_t *shape = weight->view.shape;
    struct centred layer = {.transposed = weight->view.ndim == 2, .weight = weight->view.buf};
    layer.outputs = (size_t)shape[layer.transposed ? 1 : 0];
    layer.taps = layer.transposed ? 1 : (size_t)shape[1];
    layer.inputs = (size_t)shape[layer.transposed ? 0 : 2];
    if ((mean = take_exactly(&held, given[0], "mean", "f", layer.inputs, READ)) == NULL ||
        (given[3] != Py_None &&
         ((layer.by_bias = take_exactly(&held, given[4], "by_bias", "f", layer.outputs, READ)) == NULL ||
          (layer.by_weight = take_exactly(&held, given[3], "by_weight", "f", floats_in(weight), WRITE)) == NULL)) ||
        (layer.bias = take_exactly(&held, given[2], "bias", "f", layer.outputs, WRITE)) == NULL ||
        (sums = reserve(&held, layer.outputs, sizeof *sums)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    kernels->centre(layer, mean, sums);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_NewRef(Py_None));
}

static PyMethodDef methods[] = {
    {"centre", py_centre, METH_VARARGS, centre_doc},
    {"lambda_returns", py_lambda_returns, METH_VARARGS, lambda_returns_doc},
    {"scale_frames", (PyCFunction)(void (*)(void))py_scale_frames, METH_VARARGS | METH_KEYWORDS, scale_frames_doc},
    {"normalise_frames", (PyCFunction)(void (*)(void))py_normalise_frames, METH_VARARGS | METH_KEYWORDS,
     normalise_frames_doc},
    {"rmsprop", (PyCFunction)(void (*)(void))py_rmsprop, METH_VARARGS | METH_KEYWORDS, rmsprop_doc},
    {"squared_norm", py_squared_norm, METH_O, squared_norm_doc},
    {"adam", (PyCFunction)(void (*)(void))py_adam, METH_VARARGS | METH_KEYWORDS, adam_doc},
    {NULL, NULL, 0, NULL},
};

int add_learn(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
