/* The Python binding of dense.h. Calls keep the interpreter's lock: offsets, rows and actions are indices, which no
 * thread may change once they are checked. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

#include <string.h>

struct network {
    struct dense policy;
    size_t size, features, width;
};

static int refuse(const char *message)
{
    PyErr_SetString(PyExc_ValueError, message);
    return -1;
}

static struct taken *take_int64(struct held *held, PyObject *object, const char *name)
{
    return take_aligned(held, object, name, INT64, READ);
}

/* Whether a matrix at `offset` lies within `size` values. */
static int fits(int64_t offset, int64_t rows, int64_t columns, size_t size)
{
    return offset >= 0 && offset <= (int64_t)size && rows > 0 && columns > 0 && rows <= ((int64_t)size - offset) / columns;
}

static int take_network(struct held *held, PyObject *object, struct network *network)
{
    PyObject *data_object, *layers_object, *choices_object;
    struct taken *data, *table, *choices;
    Py_ssize_t log_std;
    int relu;
    float least = 0.0f;
    if (!PyArg_ParseTuple(object, "OOpOn|f", &data_object, &layers_object, &relu, &choices_object, &log_std, &least) ||
        (data = take_float32(held, data_object, "data", READ)) == NULL ||
        (table = take_int64(held, layers_object, "layers")) == NULL ||
        (choices = take_int64(held, choices_object, "choices")) == NULL)
        return -1;
    if (table->view.ndim != 3 || table->view.shape[0] != 2 || table->view.shape[1] < 1 || table->view.shape[2] != 4)
        return refuse("layers: expected the shape (2, depth, 4)");
    const struct layer *layers = table->view.buf;
    size_t depth = (size_t)table->view.shape[1], size = floats_in(data), components = items_in(choices);
    for (size_t l = 0; l < 2 * depth; l++)
        if (!fits(layers[l].weight, layers[l].outputs, layers[l].inputs, size) ||
            !fits(layers[l].bias, layers[l].outputs, 1, size) ||
            layers[l].inputs != (l % depth ? layers[l - 1].outputs : layers->inputs))
            return refuse("layers: expected two chains on the same inputs, within data");
    const int64_t *options = choices->view.buf;
    int64_t width = layers[depth - 1].outputs, left = width;
    for (size_t c = 0; c < components && left >= 0; c++)
        left = options[c] > 0 ? left - options[c] : -1;
    if (layers[2 * depth - 1].outputs != 1 || (components ? left != 0 : !fits(log_std, width, 1, size)))
        return refuse("layers: expected one value, and an output for each option of choices or each log_std");
    *network = (struct network){{data->view.buf, layers, depth, relu, components ? options : NULL,
                                 components ? components : (size_t)width, (size_t)log_std,
                                 least > 0.0f ? logf(least) : -INFINITY},
                                size, (size_t)layers->inputs, (size_t)width};
    return 0;
}

/* Observations, which say how many rows there are. */
static const float *take_rows(struct held *held, PyObject *object, const struct network *network, size_t *count)
{
    struct taken *taken = take_float32(held, object, "observations", READ);
    if (taken == NULL || (floats_in(taken) % network->features && refuse("observations: expected whole rows")))
        return NULL;
    *count = floats_in(taken) / network->features;
    return taken->view.buf;
}

static void *take_actions(struct held *held, PyObject *object, const struct dense *policy, size_t count, enum access to)
{
    return take_exactly(held, object, "actions", policy->choices ? INT64 : "f", count * policy->components, to);
}

/* At a cache line, so that no vector lies across two. */
static float *take_scratch(struct held *held, const struct dense *policy, size_t count)
{
    char *memory = reserve(held, kernels->dense_scratch(policy, count) + 16, sizeof(float));
    return memory == NULL ? NULL : (float *)(memory + -(uintptr_t)memory % 64);
}

PyDoc_STRVAR(values_doc,
"dense_values(network, observations, values, /)\n--\n\n"
"values (n,) <- the critic on observations (n, features); both float32.\n\n"
"network: (data, layers, relu, choices, log_std[, probability_floor]). data: the flat float32 parameters. layers: int64\n"
"(2, depth, 4), for actor and critic the offsets of weight and bias, inputs and outputs. choices: int64, the options of\n"
"each component of an action; empty for Gaussian actions, whose log_std is at that offset. Raises TypeError for a wrong\n"
"type, ValueError for a wrong size, index, layout or overlap. Local.");

static PyObject *py_values(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[3];
    struct network network;
    const float *observations;
    float *values, *scratch;
    size_t count;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O!OO", &PyTuple_Type, given, given + 1, given + 2) ||
        take_network(&held, given[0], &network) < 0 ||
        (observations = take_rows(&held, given[1], &network, &count)) == NULL ||
        (values = take_exactly(&held, given[2], "values", "f", count, WRITE)) == NULL ||
        (scratch = take_scratch(&held, &network.policy, count)) == NULL)
        return finish(&held, NULL);
    kernels->dense_values(&network.policy, count, observations, values, scratch);
    return finish(&held, Py_NewRef(Py_None));
}

PyDoc_STRVAR(act_doc,
"dense_act(network, observations, noise, actions, log_probs, /)\n--\n\n"
"Write the actions (n, components) that noise (n, outputs) picks, and their log_probs (n,).\n\n"
"Discrete actions are int64, all else float32. See dense_values. Local.");

static PyObject *py_act(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[5];
    struct network network;
    const float *observations, *noise;
    float *log_probs, *scratch;
    void *actions;
    size_t count;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O!OOOO", &PyTuple_Type, given, given + 1, given + 2, given + 3, given + 4) ||
        take_network(&held, given[0], &network) < 0 ||
        (observations = take_rows(&held, given[1], &network, &count)) == NULL ||
        (noise = take_exactly(&held, given[2], "noise", "f", count * network.width, READ)) == NULL ||
        (actions = take_actions(&held, given[3], &network.policy, count, WRITE)) == NULL ||
        (log_probs = take_exactly(&held, given[4], "log_probs", "f", count, WRITE)) == NULL ||
        (scratch = take_scratch(&held, &network.policy, count)) == NULL)
        return finish(&held, NULL);
    kernels->dense_act(&network.policy, count, observations, noise, actions, log_probs, scratch);
    return finish(&held, Py_NewRef(Py_None));
}

/* The rows of a minibatch, which must be among `count` and hold actions of the policy. */
static int take_minibatch(struct held *held, PyObject *object, const struct dense *policy, size_t count,
                          struct minibatch *batch)
{
    struct taken *rows = take_int64(held, object, "rows");
    if (rows == NULL)
        return -1;
    batch->rows = rows->view.buf;
    batch->count = items_in(rows);
    for (size_t r = 0; r < batch->count; r++) {
        if ((uint64_t)batch->rows[r] >= count)
            return refuse("rows: out of range");
        for (size_t c = 0; policy->choices && c < policy->components; c++) {
            int64_t action = ((const int64_t *)batch->actions)[(size_t)batch->rows[r] * policy->components + c];
            if (action < 0 || action >= policy->choices[c])
                return refuse("actions: out of range");
        }
    }
    return 0;
}

PyDoc_STRVAR(gradient_doc,
"dense_gradient(network, observations, actions, log_probs, advantages, returns, valid, rows, grad, loss, /)\n--\n\n"
"grad <- the gradient of the loss of those `rows` (int64) of n transitions that are `valid` (bool).\n\n"
"loss: (weight of a row, clip range, value weight, entropy weight[, KL penalty, action penalty]); a negative clip\n"
"range selects A2C. Returns policy loss, value loss, entropy, KL divergence and clip fraction. See dense_values. Local.");

static PyObject *py_gradient(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *given[10];
    struct network network;
    struct minibatch batch;
    struct loss loss = {0};
    float *grad, *scratch;
    double terms[TERMS] = {0};
    size_t count;
    struct held held;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O!OOOOOOOOO!", &PyTuple_Type, given, given + 1, given + 2, given + 3, given + 4,
                          given + 5, given + 6, given + 7, given + 8, &PyTuple_Type, given + 9) ||
        !PyArg_ParseTuple(given[9], "ffff|ff", &loss.weight, &loss.clip_range, &loss.value_weight,
                          &loss.entropy_weight, &loss.kl_penalty, &loss.action_penalty) ||
        take_network(&held, given[0], &network) < 0 ||
        (batch.observations = take_rows(&held, given[1], &network, &count)) == NULL ||
        (batch.actions = take_actions(&held, given[2], &network.policy, count, READ)) == NULL ||
        (batch.log_probs = take_exactly(&held, given[3], "log_probs", "f", count, READ)) == NULL ||
        (batch.advantages = take_exactly(&held, given[4], "advantages", "f", count, READ)) == NULL ||
        (batch.returns = take_exactly(&held, given[5], "returns", "f", count, READ)) == NULL ||
        (batch.valid = take_exactly(&held, given[6], "valid", "?", count, READ)) == NULL ||
        take_minibatch(&held, given[7], &network.policy, count, &batch) < 0 ||
        (grad = take_exactly(&held, given[8], "grad", "f", network.size, WRITE)) == NULL ||
        (scratch = take_scratch(&held, &network.policy, batch.count)) == NULL)
        return finish(&held, NULL);
    memset(grad, 0, network.size * sizeof *grad);
    kernels->dense_gradient(&network.policy, &batch, &loss, grad, terms, scratch);
    return finish(&held, Py_BuildValue("ddddd", terms[0], terms[1], terms[2], terms[3], terms[4]));
}

static PyMethodDef methods[] = {
    {"dense_values", py_values, METH_VARARGS, values_doc},
    {"dense_act", py_act, METH_VARARGS, act_doc},
    {"dense_gradient", py_gradient, METH_VARARGS, gradient_doc},
    {NULL, NULL, 0, NULL},
};

int add_dense(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
