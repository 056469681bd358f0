/* The Python bindings of the model-based learner's kernels. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

/* It keeps all sizes far from overflow. */
enum { LONGEST = 1 << 12 };

#define ERRORS "Releases the GIL. Raises TypeError for a wrong type, ValueError for a wrong size, layout or overlap. Local."

static int refuse(const char *message)
{
    PyErr_SetString(PyExc_ValueError, message);
    return -1;
}

static int take_floats(struct held *held, PyObject *object, const char *name, size_t count, const float **values)
{
    *values = take_exactly(held, object, name, "f", count, READ);
    return *values ? 0 : -1;
}

/* The pair (widths, parameters), of a network with so many outputs, and so many inputs unless that is 0. */
static int take_network(struct held *held, PyObject **given, size_t inputs, size_t outputs, struct layers *net)
{
    if (take_widths(held, given[0], &net->shape) < 0)
        return -1;
    if ((inputs && (size_t)net->shape.widths[0] != inputs) || (size_t)net->shape.widths[net->shape.depth] != outputs)
        return refuse("widths: the network's inputs or outputs do not fit the layout");
    return take_floats(held, given[1], "parameters", parameters_of(&net->shape), &net->data);
}

static int take_plant(struct held *held, PyObject *object, struct plant *plant)
{
    PyObject *given[6];
    int sizes[4];
    if (!PyArg_Parse(object, "((iiii)(OO)OOOO)", sizes, sizes + 1, sizes + 2, sizes + 3, given, given + 1, given + 2,
                     given + 3, given + 4, given + 5))
        return -1;
    for (int i = 0; i < 4; i++)
        if (sizes[i] < (i < 2) || sizes[i] > WIDEST)
            return refuse("layout: expected 1 to 2**24 sensors and actuators, and 0 to 2**24 changes and actions");
    *plant = (struct plant){(size_t)sizes[0], (size_t)sizes[1], (size_t)sizes[2], (size_t)sizes[3], .network.activation = SILU};
    size_t sensors = plant->sensors, inputs = window_of(plant) + plant->actuators;
    if (take_network(held, given, inputs, sensors, &plant->network) < 0 ||
        take_floats(held, given[2], "weight", sensors * inputs, &plant->weight) < 0 ||
        take_floats(held, given[3], "bias", sensors, &plant->bias) < 0 ||
        take_floats(held, given[4], "gains", sensors, &plant->gains) < 0)
        return -1;
    return take_floats(held, given[5], "ratios", sensors, &plant->ratios);
}

static size_t features_of(const struct plant *plant)
{
    return window_of(plant) + plant->actuators + plant->sensors;
}

static int take_curves(struct held *held, PyObject *object, size_t terms, struct curves *of)
{
    PyObject *given[4];
    if (!PyArg_Parse(object, "(OOOOf)", given, given + 1, given + 2, given + 3, &of->bias) ||
        take_floats(held, given[0], "slopes", terms, &of->slopes) < 0 ||
        take_floats(held, given[1], "curvatures", terms, &of->curvatures) < 0 ||
        take_floats(held, given[2], "kinks", terms, &of->kinks) < 0)
        return -1;
    return take_floats(held, given[3], "corners", terms, &of->corners);
}

static int take_program(struct held *held, PyObject *object, size_t features, struct program *program)
{
    PyObject *given[2];
    struct taken *codes;
    *program = (struct program){0};
    if (object == Py_None)
        return 0;
    if (!PyArg_Parse(object, "(OOf)", given, given + 1, &program->fallback) ||
        (codes = take_aligned(held, given[0], "codes", INT64, READ)) == NULL)
        return -1;
    program->codes = codes->view.buf;
    program->length = items_in(codes) / 3;
    if (program->length < 1 || program->length > WIDEST || 3 * program->length != items_in(codes))
        return refuse("codes: expected 1 to 2**24 whole instructions");
    for (size_t m = 0; m < program->length; m++) {
        const int64_t *code = program->codes + 3 * m;
        uint64_t sources = code[0] == OP_LOAD ? features : m;
        if ((uint64_t)code[0] > OP_LOAD || (uint64_t)code[1] >= sources || (uint64_t)code[2] >= sources)
            return refuse("codes: expected operations on features or on earlier instructions");
    }
    if (take_floats(held, given[1], "numbers", 2 * program->length, &program->numbers) < 0)
        return -1;
    program->scratch = reserve(held, 2 * IMAGINED_ROWS * program->length, sizeof *program->scratch);
    return program->scratch ? 0 : -1;
}

static int take_reward(struct held *held, PyObject *object, size_t features, struct reward *reward)
{
    PyObject *given[5], *program;
    struct taken *mixing;
    reward->network.activation = SILU;
    if (!PyArg_Parse(object, "((OO)OOOfffpOf)", given, given + 1, given + 2, given + 3, given + 4, &reward->gain,
                     &reward->highest, &reward->final, &reward->terminates, &program, &reward->forfeit) ||
        take_program(held, program, features, &reward->program) < 0 ||
        take_network(held, given, features, 1, &reward->network) < 0 ||
        (mixing = take_float32(held, given[2], "mixing", READ)) == NULL)
        return -1;
    reward->mixing = mixing->view.buf;
    reward->terms = floats_in(mixing) / features;
    if (reward->terms * features != floats_in(mixing))
        return refuse("mixing: expected whole rows of features");
    if (take_curves(held, given[3], reward->terms, &reward->simple) < 0)
        return -1;
    return take_curves(held, given[4], reward->terms, &reward->hazard);
}

static int take_actor(struct held *held, PyObject *object, const struct plant *plant, struct actor *actor)
{
    PyObject *given[4];
    int has_relu;
    if (!PyArg_Parse(object, "((OO)pOOf)", given, given + 1, &has_relu, given + 2, given + 3, &actor->bound) ||
        take_network(held, given, window_of(plant), 2 * plant->actuators, &actor->network) < 0 ||
        take_floats(held, given[2], "factors", window_of(plant), &actor->factors) < 0)
        return -1;
    actor->network.activation = has_relu ? RELU : TANH;
    return take_floats(held, given[3], "offsets", window_of(plant), &actor->offsets);
}

static int take_objective(struct held *held, PyObject *object, size_t sensors, struct objective *of)
{
    PyObject *given[2];
    if (!PyArg_Parse(object, "(OOfffffff)", given, given + 1, &of->gamma, &of->effort, &of->roughness, &of->straying,
                     &of->peril, &of->saturation, &of->evenness) ||
        take_floats(held, given[0], "lowest", sensors, &of->lowest) < 0)
        return -1;
    return take_floats(held, given[1], "highest", sensors, &of->highest);
}

/* An array (steps, IMAGINED_ROWS, width), which gives the number of steps. */
static int take_steps(struct held *held, PyObject *object, const char *name, size_t width, const float **values,
                      size_t *steps)
{
    struct taken *taken = take_float32(held, object, name, READ);
    if (taken == NULL)
        return -1;
    *values = taken->view.buf;
    *steps = floats_in(taken) / (IMAGINED_ROWS * width);
    if (*steps < 1 || *steps > LONGEST || *steps * IMAGINED_ROWS * width != floats_in(taken))
        return refuse("expected 1 to 4,096 whole steps of 32 rows");
    return 0;
}

static int take_mismatch(struct held *held, PyObject *object, const struct plant *plant, size_t steps, struct mismatch *of)
{
    PyObject *given[7];
    if (!PyArg_Parse(object, "(OOOOOOO)", given, given + 1, given + 2, given + 3, given + 4, given + 5, given + 6) ||
        take_floats(held, given[0], "views", IMAGINED_ROWS * window_of(plant), &of->views) < 0 ||
        take_floats(held, given[1], "commands", IMAGINED_ROWS * plant->actuators, &of->commands) < 0 ||
        take_floats(held, given[2], "delays", steps * IMAGINED_ROWS, &of->delays) < 0 ||
        take_floats(held, given[3], "gains", IMAGINED_ROWS, &of->gains) < 0 ||
        take_floats(held, given[4], "noise", steps * IMAGINED_ROWS * plant->sensors, &of->noise) < 0 ||
        take_floats(held, given[5], "rest", plant->actuators, &of->rest) < 0)
        return -1;
    return take_floats(held, given[6], "bounds", 2 * plant->sensors, &of->bounds);
}

/* The gradient of the first of the networks, and the scratch memory for all of them. */
static int take_room(struct held *held, PyObject *object, const struct layers *networks, size_t count, size_t inputs,
                     size_t steps, float **grad, float **scratch)
{
    if ((*grad = take_exactly(held, object, "gradient", "f", parameters_of(&networks->shape), WRITE)) == NULL)
        return -1;
    *scratch = reserve(held, kernels->imagine_scratch(networks, count, inputs, steps), sizeof **scratch);
    return *scratch ? 0 : -1;
}

PyDoc_STRVAR(plant_doc,
"plant_gradient(plant, stretches, gradient, /)\n--\n\n"
"Write the gradient of `losses.plant_loss` for 32 rows, and return the loss. See `gradients.Fused`.\n" ERRORS);

static PyObject *py_plant_gradient(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *model, *given[4], *out;
    struct plant plant;
    struct held held;
    const float *windows, *actions, *changes, *weights;
    float *grad, *scratch;
    size_t steps;
    double loss;

    begin(&held);
    if (!PyArg_ParseTuple(args, "O(OOOO)O", &model, given, given + 1, given + 2, given + 3, &out) ||
        take_plant(&held, model, &plant) < 0 || take_steps(&held, given[3], "weights", 1, &weights, &steps) < 0 ||
        take_floats(&held, given[0], "windows", IMAGINED_ROWS * window_of(&plant), &windows) < 0 ||
        take_floats(&held, given[1], "actions", steps * IMAGINED_ROWS * plant.actuators, &actions) < 0 ||
        take_floats(&held, given[2], "changes", steps * IMAGINED_ROWS * plant.sensors, &changes) < 0 ||
        take_room(&held, out, &plant.network, 1, features_of(&plant), steps, &grad, &scratch) < 0)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    loss = kernels->imagine_plant(&plant, steps, windows, actions, changes, weights, grad, scratch);
    Py_END_ALLOW_THREADS
    return finish(&held, PyFloat_FromDouble(loss));
}

PyDoc_STRVAR(reward_doc,
"reward_gradient(network, outcomes, gradient, /)\n--\n\n"
"Write the gradient of `losses.reward_loss` for 32 rows, and return the loss. See `gradients.Fused`.\n" ERRORS);

static PyObject *py_reward_gradient(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *model[2], *given[2], *out;
    struct layers network = {.activation = SILU};
    struct held held;
    const float *features, *targets;
    float *grad, *scratch;
    double loss;

    begin(&held);
    if (!PyArg_ParseTuple(args, "(OO)(OO)O", model, model + 1, given, given + 1, &out) ||
        take_network(&held, model, 0, 1, &network) < 0)
        return finish(&held, NULL);
    size_t inputs = (size_t)network.shape.widths[0];
    if (take_floats(&held, given[0], "features", IMAGINED_ROWS * inputs, &features) < 0 ||
        take_floats(&held, given[1], "targets", IMAGINED_ROWS, &targets) < 0 ||
        take_room(&held, out, &network, 1, inputs, 1, &grad, &scratch) < 0)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    loss = kernels->imagine_reward(&network, features, targets, grad, scratch);
    Py_END_ALLOW_THREADS
    return finish(&held, PyFloat_FromDouble(loss));
}

PyDoc_STRVAR(policy_doc,
"policy_gradient(plant, reward, actor, objective, starts, gradient, mismatch=None, /)\n--\n\n"
"Write the gradient of `losses.policy_loss` for 32 rows, and return the loss. See `gradients.Fused`.\n" ERRORS);

static PyObject *py_policy_gradient(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *parts[4], *given[2], *out, *drawn = Py_None;
    struct plant plant;
    struct reward reward;
    struct actor actor;
    struct objective objective;
    struct mismatch mismatch;
    struct held held;
    const float *windows, *disturbances;
    float *grad, *scratch;
    size_t steps;
    double loss;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOOO(OO)O|O", parts, parts + 1, parts + 2, parts + 3, given, given + 1, &out, &drawn) ||
        take_plant(&held, parts[0], &plant) < 0 || take_reward(&held, parts[1], features_of(&plant), &reward) < 0 ||
        take_actor(&held, parts[2], &plant, &actor) < 0 ||
        take_objective(&held, parts[3], plant.sensors, &objective) < 0 ||
        take_floats(&held, given[0], "windows", IMAGINED_ROWS * window_of(&plant), &windows) < 0 ||
        take_steps(&held, given[1], "disturbances", plant.sensors, &disturbances, &steps) < 0 ||
        (drawn != Py_None && take_mismatch(&held, drawn, &plant, steps, &mismatch) < 0))
        return finish(&held, NULL);
    struct layers networks[] = {actor.network, plant.network, reward.network};
    if (take_room(&held, out, networks, 3, features_of(&plant) + reward.terms, steps, &grad, &scratch) < 0)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    loss = kernels->imagine_policy(&plant, &reward, &actor, &objective, steps, windows, disturbances,
                                   drawn == Py_None ? NULL : &mismatch, grad, scratch);
    Py_END_ALLOW_THREADS
    return finish(&held, PyFloat_FromDouble(loss));
}

static PyMethodDef methods[] = {
    {"plant_gradient", py_plant_gradient, METH_VARARGS, plant_doc},
    {"policy_gradient", py_policy_gradient, METH_VARARGS, policy_doc},
    {"reward_gradient", py_reward_gradient, METH_VARARGS, reward_doc},
    {NULL, NULL, 0, NULL},
};

int add_imagine(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
