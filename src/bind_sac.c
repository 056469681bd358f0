/* The Python bindings of SAC's kernels. */
#include "arguments.h"
#include "kernels.h"
#include "module.h"

PyDoc_STRVAR(sac_doc,
"sac_gradient(networks, of_actor, batch, noise, weights, /)\n--\n\n"
"Write the gradient of SAC's actor, or of its critics. Returns the loss, and the entropy or the mean value.\n\n"
"networks: the widths of the actor and of a critic, int64, inputs first; then parameters, targets and gradient.\n"
"batch: observations, actions, rewards, discounts and next observations. noise: as large as the actions.\n"
"All of these are float32. weights: the five numbers of `losses.Weights`. Releases the GIL.\n"
"Raises TypeError for a wrong type, ValueError for a wrong size, layout or overlap. Local.");

static int take_batch(struct held *held, PyObject **given, size_t features, size_t components, struct replayed *batch)
{
    struct taken *rewards = take_float32(held, given[2], "rewards", READ);
    if (rewards == NULL)
        return -1;
    size_t count = batch->count = floats_in(rewards);
    if (count == 0) {
        PyErr_SetString(PyExc_ValueError, "rewards: expected at least one row");
        return -1;
    }
    batch->rewards = rewards->view.buf;
    if ((batch->observations = take_exactly(held, given[0], "observations", "f", count * features, READ)) == NULL ||
        (batch->actions = take_exactly(held, given[1], "actions", "f", count * components, READ)) == NULL ||
        (batch->discounts = take_exactly(held, given[3], "discounts", "f", count, READ)) == NULL ||
        (batch->next_observations = take_exactly(held, given[4], "next observations", "f", count * features,
                                                 READ)) == NULL ||
        (batch->noise = take_exactly(held, given[5], "noise", "f", count * components, READ)) == NULL)
        return -1;
    return 0;
}

static PyObject *py_sac_gradient(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *nets[5], *rows[6];
    struct sac sac;
    struct replayed batch;
    struct held held;
    double means[2] = {0};
    float *scratch;
    int of_actor;

    begin(&held);
    if (!PyArg_ParseTuple(args, "(OOOOO)p(OOOOO)O(fffff)", nets, nets + 1, nets + 2, nets + 3, nets + 4, &of_actor, rows,
                          rows + 1, rows + 2, rows + 3, rows + 4, rows + 5, &sac.temperature, &sac.entropy_baseline,
                          &sac.target_pessimism, &sac.actor_pessimism, &sac.action_penalty) ||
        take_widths(&held, nets[0], &sac.actor) < 0 || take_widths(&held, nets[1], &sac.critic) < 0)
        return finish(&held, NULL);
    int64_t components = sac.critic.widths[0] - sac.actor.widths[0];
    if (sac.actor.widths[sac.actor.depth] != 2 * components || sac.critic.widths[sac.critic.depth] != 1)
        return finish(&held, PyErr_Format(PyExc_ValueError, "widths: expected two outputs for each action, and one value"));
    size_t critics = 2 * parameters_of(&sac.critic), all = parameters_of(&sac.actor) + critics;
    if (take_batch(&held, rows, (size_t)sac.actor.widths[0], (size_t)components, &batch) < 0 ||
        (sac.data = take_exactly(&held, nets[2], "parameters", "f", all, READ)) == NULL ||
        (sac.targets = take_exactly(&held, nets[3], "targets", "f", critics, READ)) == NULL ||
        (sac.grad = take_exactly(&held, nets[4], "gradient", "f", all, WRITE)) == NULL ||
        (scratch = reserve(&held, kernels->sac_scratch(&sac), sizeof *scratch)) == NULL)
        return finish(&held, NULL);
    Py_BEGIN_ALLOW_THREADS
    (of_actor ? kernels->sac_actor : kernels->sac_critics)(&sac, &batch, means, scratch);
    Py_END_ALLOW_THREADS
    return finish(&held, Py_BuildValue("dd", means[0], means[1]));
}

PyDoc_STRVAR(approach_doc,
"approach(targets, values, share, /)\n--\n\n"
"Move target networks that share of the way to their values, in place. Both are float32 (n,).\n"
"Raises TypeError for a wrong type, ValueError for a wrong size, layout or overlap. Local.");

static PyObject *py_approach(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *moved, *given;
    struct taken *values;
    struct held held;
    float *targets, share;

    begin(&held);
    if (!PyArg_ParseTuple(args, "OOf", &moved, &given, &share) ||
        (values = take_float32(&held, given, "values", READ)) == NULL ||
        (targets = take_exactly(&held, moved, "targets", "f", floats_in(values), WRITE)) == NULL)
        return finish(&held, NULL);
    kernels->approach(floats_in(values), targets, values->view.buf, share);
    return finish(&held, Py_NewRef(Py_None));
}

static PyMethodDef methods[] = {
    {"approach", py_approach, METH_VARARGS, approach_doc},
    {"sac_gradient", py_sac_gradient, METH_VARARGS, sac_doc},
    {NULL, NULL, 0, NULL},
};

int add_sac(PyObject *module)
{
    return PyModule_AddFunctions(module, methods);
}
