# The bindings of dense.h. They keep the GIL: offsets, rows and actions are indices, which no thread may change once
# they are checked.

from libc.math cimport INFINITY, logf


cdef struct Network:
    c.dense policy
    size_t size, features, width


cdef bint fits(int64_t offset, int64_t rows, int64_t columns, int64_t size) noexcept:
    """Return whether a matrix at `offset` lies within `size` values."""
    return 0 <= offset <= size and rows > 0 and columns > 0 and rows <= (size - offset) // columns


cdef Network take_policy(Arguments args, network) except *:
    if len(network) not in (5, 6):
        raise TypeError("network: expected (data, layers, relu, choices, log_std[, probability_floor])")
    cdef Buffer *data = args.array(network[0], "data", "f")
    cdef Buffer *table = args.array(network[1], "layers", INT64)
    cdef bint relu = network[2]
    cdef Buffer *choices = args.array(network[3], "choices", INT64)
    cdef int64_t log_std = network[4]
    cdef float floor = network[5] if len(network) > 5 else 0

    cdef Py_ssize_t *shape = table.view.shape
    if table.view.ndim != 3 or shape[0] != 2 or shape[1] < 1 or shape[2] != 4:
        raise ValueError("layers: expected the shape (2, depth, 4)")
    cdef c.layer *layers = <c.layer *>table.view.buf
    cdef size_t index, depth = shape[1]
    for index in range(2 * depth):
        layer = layers[index]
        if not (
            fits(layer.weight, layer.outputs, layer.inputs, data.count)
            and fits(layer.bias, layer.outputs, 1, data.count)
            and layer.inputs == (layers[index - 1].outputs if index % depth else layers[0].inputs)
        ):
            raise ValueError("layers: expected two chains on the same inputs, within data")

    cdef int64_t *options = <int64_t *>choices.view.buf
    cdef int64_t width = layers[depth - 1].outputs, unused = width
    for index in range(choices.count):
        unused = unused - options[index] if 0 < options[index] <= unused else -1
    cdef bint actor_fits = unused == 0 if choices.count else fits(log_std, width, 1, data.count)
    if layers[2 * depth - 1].outputs != 1 or not actor_fits:
        raise ValueError("layers: expected one value, and an output for each option of choices or each log_std")

    if not choices.count:
        options = NULL
    cdef c.dense policy = c.dense(
        data=data.view.buf,
        layers=layers,
        depth=depth,
        relu=relu,
        choices=options,
        components=choices.count if choices.count else <size_t>width,
        log_std=log_std,
        log_floor=logf(floor) if floor > 0 else -INFINITY,
    )
    return Network(policy, size=data.count, features=layers[0].inputs, width=width)


cdef Buffer *take_observations(Arguments args, observations, Network *network) except NULL:
    cdef Buffer *inputs = args.array(observations, "observations", "f")
    if inputs.count % network.features:
        raise ValueError("observations: expected whole rows")
    return inputs


cdef void *take_actions(Arguments args, actions, c.dense *policy, size_t count, Access access) except? NULL:
    if policy.choices:
        return args.sized(actions, "actions", INT64, count * policy.components, access)
    return args.floats(actions, "actions", count * policy.components, access)


cdef void *dense_scratch(Arguments args, c.dense *policy, size_t count) except NULL:
    """Allocate scratch memory that begins at a cache line, so that no vector lies across two."""
    cdef char *memory = <char *>args.scratch(kernels.dense_scratch(policy, count) + 16, sizeof(float))
    return memory + (64 - <uintptr_t>memory % 64) % 64


cdef int check_indices(c.minibatch *batch, c.dense *policy, size_t count) except -1:
    """Refuse a minibatch whose rows are not among `count`, or hold actions that the policy does not have."""
    cdef size_t index, component, row
    for index in range(batch.count):
        row = <size_t>batch.rows[index]
        if <uint64_t>batch.rows[index] >= count:
            raise ValueError("rows: out of range")
        if policy.choices:
            for component in range(policy.components):
                if not 0 <= (<int64_t *>batch.actions)[row * policy.components + component] < policy.choices[component]:
                    raise ValueError("actions: out of range")
    return 0


def dense_values(network, observations, values, /):
    """Write the critic's values (n,) of observations (n, features).

    `network` is (data, layers, relu, choices, log_std[, probability_floor]). `data` are the flat parameters. `layers`,
    int64 (2, depth, 4), has for actor and critic the offsets of weight and bias, the inputs and the outputs. `choices`,
    int64, has the options of each component of an action. It is empty for Gaussian actions, whose logarithms of
    deviations are at the offset `log_std`.
    """
    cdef Arguments args = new_arguments()
    cdef Network net = take_policy(args, network)
    cdef Buffer *inputs = take_observations(args, observations, &net)
    cdef size_t count = inputs.count // net.features
    cdef float *out = args.floats(values, "values", count, WRITE)
    kernels.dense_values(&net.policy, count, inputs.view.buf, out, dense_scratch(args, &net.policy, count))


def dense_act(network, observations, noise, actions, log_probs, /):
    """Write the actions (n, components) that noise (n, outputs) picks, and their log_probs (n,).

    Discrete actions are int64. `dense_values` describes the network.
    """
    cdef Arguments args = new_arguments()
    cdef Network net = take_policy(args, network)
    cdef Buffer *inputs = take_observations(args, observations, &net)
    cdef size_t count = inputs.count // net.features
    cdef float *draws = args.floats(noise, "noise", count * net.width)
    cdef void *picked = take_actions(args, actions, &net.policy, count, WRITE)
    cdef float *logs = args.floats(log_probs, "log_probs", count, WRITE)
    kernels.dense_act(&net.policy, count, inputs.view.buf, draws, picked, logs, dense_scratch(args, &net.policy, count))


def dense_gradient(
    network, observations, actions, log_probs, advantages, returns, valid, rows, grad, loss, by_observations=None, /
):
    """Write into `grad` the gradient of the loss of those `rows` (int64) of n transitions that are `valid` (bool).

    `loss` is (weight of a row, clip range, value weight, entropy weight[, KL penalty, action penalty]); a negative clip
    range selects A2C. The gradient by the observations is written into `by_observations`, if that is given. Returns the
    policy loss, value loss, entropy, KL divergence and clip fraction.
    """
    cdef Arguments args = new_arguments()
    if len(loss) not in (4, 5, 6):
        raise TypeError("loss: expected 4 to 6 numbers")
    cdef c.loss weights = c.loss(loss[0], loss[1], loss[2], loss[3], 0, 0)
    if len(loss) > 4:
        weights.kl_penalty = loss[4]
    if len(loss) > 5:
        weights.action_penalty = loss[5]
    cdef Network net = take_policy(args, network)
    cdef Buffer *inputs = take_observations(args, observations, &net)
    cdef size_t count = inputs.count // net.features
    cdef c.minibatch batch
    batch.observations = inputs.view.buf
    batch.actions = take_actions(args, actions, &net.policy, count, READ)
    batch.log_probs = args.floats(log_probs, "log_probs", count)
    batch.advantages = args.floats(advantages, "advantages", count)
    batch.returns = args.floats(returns, "returns", count)
    batch.valid = args.sized(valid, "valid", "?", count)
    cdef Buffer *indices = args.array(rows, "rows", INT64)
    batch.rows = <int64_t *>indices.view.buf
    batch.count = indices.count
    check_indices(&batch, &net.policy, count)
    cdef float *out = args.floats(grad, "grad", net.size, WRITE)
    cdef void *scratch = dense_scratch(args, &net.policy, batch.count)
    batch.by_observations = NULL
    if by_observations is not None:
        batch.by_observations = args.floats(by_observations, "by_observations", inputs.count, WRITE)
        memset(batch.by_observations, 0, inputs.count * sizeof(float))
    cdef double terms[c.TERMS]
    memset(terms, 0, sizeof(terms))
    memset(out, 0, net.size * sizeof(float))
    kernels.dense_gradient(&net.policy, &batch, &weights, out, terms, scratch)
    return terms[0], terms[1], terms[2], terms[3], terms[4]
