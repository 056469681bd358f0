# The bindings of the fast paths for Atari: screens.h, the frames of learn.h, centre.h, delta.h and sparse.h.

# Within these, coordinates fit 16 bits, offsets 32 bits, and sizes 64 bits.
cdef enum:
    LONGEST_SIDE = 4096
    LARGEST_COUNT = 1 << 24


cdef Buffer *take_screen(Arguments args, screen) except NULL:
    cdef Buffer *buffer = args.array(screen, "screen", "B")
    cdef Py_ssize_t *shape = buffer.view.shape
    if buffer.view.ndim != 2 or shape[1] != c.SCREEN_WIDTH or not c.FRAME_SIDE <= shape[0] <= c.TALLEST_SCREEN:
        raise ValueError("screen: expected the shape (84 to 252, 160)")
    return buffer


def to_grey(screen, palette, kept, grey, /):
    """Set grey to palette[screen] and kept to screen, wherever screen differs from kept. Screens are uint8.

    Stops and returns False at a colour whose entry in the int16 palette (256,) is negative.
    """
    cdef Arguments args = new_arguments()
    cdef Buffer *source = take_screen(args, screen)
    cdef void *shades = args.sized(palette, "palette", "h", c.COLOURS)
    cdef void *previous = args.sized(kept, "kept", "B", source.count, WRITE)
    cdef void *out = args.sized(grey, "grey", "B", source.count, WRITE)
    return kernels.to_grey(source.view.shape[0], source.view.buf, shades, previous, out)


def push_frame(screen, other, pooled, stack, /):
    """Set pooled to maximum(screen, other), resize it by area, and shift it into the end of stack (4, 84, 84).

    All are uint8. `pooled` and `stack` must be zeros, or as the last call left them.
    """
    cdef Arguments args = new_arguments()
    cdef Buffer *first = take_screen(args, screen)
    cdef void *second = args.sized(other, "other", "B", first.count)
    cdef void *maximum = args.sized(pooled, "pooled", "B", first.count, WRITE)
    cdef void *frames = args.sized(stack, "stack", "B", c.STACKED * c.FRAME_SIDE * c.FRAME_SIDE, WRITE)
    with nogil:
        kernels.push_frame(first.view.shape[0], first.view.buf, second, maximum, frames)


cdef Buffer *take_channels_last(Arguments args, out, Buffer *frames) except NULL:
    cdef Buffer *buffer = args.array(out, "out", "fH", WRITE)
    cdef Py_ssize_t *old = frames.view.shape
    cdef Py_ssize_t *new = buffer.view.shape
    if not (
        frames.view.ndim == buffer.view.ndim == 4
        and new[0] == old[0]
        and new[1] == old[2]
        and new[2] == old[3]
        and new[3] == old[1]
    ):
        raise ValueError("out: expected the shape (n, height, width, planes) for frames (n, planes, height, width)")
    refuse_overlap_with_earlier(buffer)
    return buffer


def scale_frames(frames, out):
    """Write frames / 255, from uint8 (n, planes, height, width) into (n, height, width, planes).

    `out` is float32, or uint16 for the bits of bfloat16.
    """
    cdef Arguments args = new_arguments()
    cdef Buffer *source = args.array(frames, "frames", "B")
    cdef Buffer *target = take_channels_last(args, out, source)
    cdef Py_ssize_t *shape = source.view.shape
    with nogil:
        if target.view.itemsize == 2:
            kernels.scale_frames_bfloat16(shape[0], shape[1], shape[2] * shape[3], source.view.buf, target.view.buf)
        else:
            kernels.scale_frames(shape[0], shape[1], shape[2] * shape[3], source.view.buf, target.view.buf)


def normalise_frames(frames, out, mean, factor, float farthest):
    """Write (frames - mean) * factor, within `farthest` of 0. A plane of zeros gives zeros.

    `frames` and `out` are laid out as in `scale_frames`, with 4 planes. `mean` and `factor` have a value for each
    pixel.
    """
    cdef Arguments args = new_arguments()
    cdef Buffer *source = args.array(frames, "frames", "B")
    cdef Py_ssize_t *shape = source.view.shape
    if source.view.ndim != 4 or shape[1] != c.PLANES:
        raise ValueError("frames: expected 4 planes, in the shape (n, planes, height, width)")
    cdef size_t pixels = <size_t>shape[2] * shape[3]
    cdef float *means = args.floats(mean, "mean", pixels)
    cdef float *factors = args.floats(factor, "factor", pixels)
    cdef Buffer *target = take_channels_last(args, out, source)
    with nogil:
        if target.view.itemsize == 2:
            kernels.normalise_frames_bfloat16(
                shape[0], pixels, source.view.buf, means, factors, farthest, target.view.buf
            )
        else:
            kernels.normalise_frames(shape[0], pixels, source.view.buf, means, factors, farthest, target.view.buf)


def centre(mean, weight, bias, by_weight=None, by_bias=None, /):
    """Add weight @ mean to bias, and subtract outer(by_bias, mean) from by_weight if they are given.

    `weight` and `by_weight` are (inputs, outputs) or (outputs, taps, inputs).
    """
    cdef Arguments args = new_arguments()
    cdef Buffer *matrix = args.array(weight, "weight", "f")
    cdef Py_ssize_t *shape = matrix.view.shape
    cdef c.centred layer
    if matrix.view.ndim == 2:
        layer = c.centred(shape[1], 1, shape[0], True, matrix.view.buf, NULL, NULL, NULL)
    elif matrix.view.ndim == 3:
        layer = c.centred(shape[0], shape[1], shape[2], False, matrix.view.buf, NULL, NULL, NULL)
    else:
        raise ValueError("weight: expected 2 or 3 dimensions")
    cdef float *means = args.floats(mean, "mean", layer.inputs)
    if by_weight is not None:
        layer.by_bias = args.floats(by_bias, "by_bias", layer.outputs)
        layer.by_weight = args.floats(by_weight, "by_weight", matrix.count, WRITE)
    layer.bias = args.floats(bias, "bias", layer.outputs, WRITE)
    cdef void *sums = args.scratch(layer.outputs, sizeof(float))
    with nogil:
        kernels.centre(layer, means, sums)


@cython.final
cdef class DeltaChain:
    """Convolutions with ReLU over rollouts of stacks of planes, computed from what differs between the stacks.

    Args:
        steps: The length of a rollout.
        simulators: The number of stacks in each step.
        height: The height of a frame.
        width: The width of a frame.
        layers: The outputs, side and stride of each convolution.
        planes: The frames or colours in a stack, at most 4.
    """

    cdef c.delta_shape shape
    cdef c.delta *state
    cdef size_t pixels, features, channels
    # The rows that the rollout has so far, and whether a thread is in a kernel. The GIL guards both.
    cdef size_t rows
    cdef bint busy

    def __cinit__(self, steps, simulators, height, width, tuple layers not None, planes=4, /):
        self.shape.steps = integer(steps, "steps", 1, LARGEST_COUNT)
        self.shape.simulators = integer(simulators, "simulators", 1, LARGEST_COUNT)
        self.shape.depth = integer(len(layers), "number of layers", 1, c.MOST_LAYERS)
        cdef c.convolution layer
        layer.down = integer(height, "height", 1, LONGEST_SIDE)
        layer.across = integer(width, "width", 1, LONGEST_SIDE)
        layer.outputs = integer(planes, "planes", 1, c.PLANES)
        self.pixels = layer.down * layer.across
        cdef size_t index
        for index in range(self.shape.depth):
            outputs, side, stride = layers[index]
            layer.height = layer.down
            layer.width = layer.across
            layer.inputs = layer.outputs
            layer.outputs = integer(outputs, "outputs", 1, c.MOST_TERMS)
            if layer.outputs % c.STRIP:
                raise ValueError(f"outputs: expected a multiple of {<int>c.STRIP}, got {layer.outputs}")
            layer.side = integer(side, "side", 1, min(layer.height, layer.width))
            if layer.side * layer.side * layer.inputs % 4:
                raise ValueError("side: expected a multiple of 4 weights for each output")
            layer.stride = integer(stride, "stride", 1, LONGEST_SIDE)
            layer.down = (layer.height - layer.side) // layer.stride + 1
            layer.across = (layer.width - layer.side) // layer.stride + 1
            self.shape.layers[index] = layer
            self.channels += layer.inputs
        self.features = layer.outputs * layer.down * layer.across
        self.state = kernels.delta_new(&self.shape)
        if not self.state:
            raise MemoryError

    def __dealloc__(self):
        if self.state:
            kernels.delta_free(self.state)

    cdef int require_rows(self, size_t rows) except -1:
        if self.busy:
            raise ValueError("chain: another thread is using it")
        if self.rows < rows:
            raise ValueError(f"chain: expected a rollout of {rows} rows, got {self.rows}")
        return 0

    cdef c.parameters *take_parameters(self, Arguments args, arrays, Access access) except NULL:
        cdef list items = list(arrays)
        if <size_t>len(items) != 2 * self.shape.depth:
            raise ValueError(f"expected a weight and a bias for each of {self.shape.depth} layers")
        cdef c.parameters *parameters = <c.parameters *>args.scratch(self.shape.depth, sizeof(c.parameters))
        cdef size_t index, weights
        for index in range(self.shape.depth):
            layer = self.shape.layers[index]
            weights = layer.outputs * layer.side * layer.side * layer.inputs
            parameters[index].weight = args.floats(items[2 * index], "weight", weights, access)
            parameters[index].bias = args.floats(items[2 * index + 1], "bias", layer.outputs, access)
        return parameters

    def forward(self, Py_ssize_t first, parameters, mean, factor, float farthest, stacks, out, /):
        """Write the features (n, C, h, w) of uint8 stacks (n, planes, H, W), scaled as by `normalise_frames`.

        The stacks are the rows from `first` on, which come in order. Row 0 begins a rollout with `parameters`: each
        layer's weight, channels last, and bias.
        """
        cdef Arguments args = new_arguments()
        cdef c.parameters *values = self.take_parameters(args, parameters, READ)
        cdef c.scaling scaling
        scaling.mean = args.floats(mean, "mean", self.pixels)
        scaling.factor = args.floats(factor, "factor", self.pixels)
        scaling.farthest = farthest
        cdef Buffer *buffer = args.array(stacks, "stacks", "B")
        cdef size_t planes = self.shape.layers[0].inputs, stack_size = planes * self.pixels
        cdef size_t count = buffer.count // stack_size
        if not count or buffer.count % stack_size:
            raise ValueError(f"stacks: expected whole stacks of {planes} x {self.pixels} pixels")
        cdef float *features = args.floats(out, "out", count * self.features, WRITE)
        self.require_rows(0)
        cdef size_t row, begin = first, most = (self.shape.steps + 1) * self.shape.simulators
        if (begin != 0 and begin != self.rows) or begin + count > most:
            raise ValueError(f"first: expected 0 or {self.rows}, and at most {most} rows in all")
        cdef uint8_t *pixels = <uint8_t *>buffer.view.buf
        cdef int status = 0
        self.busy = True
        with nogil:
            if begin == 0:
                status = kernels.delta_begin(self.state, values, scaling, pixels)
            for row in range(count):
                if status < 0:
                    break
                status = kernels.delta_forward(
                    self.state, begin + row, scaling, pixels + row * stack_size, features + row * self.features
                )
        self.busy = False
        if status < 0:
            self.rows = 0
            raise MemoryError
        self.rows = begin + count

    def backward(self, above, gradients, /):
        """Add to the parameters' gradients. `above` (steps * simulators, C, h, w) is that before the last ReLU."""
        cdef Arguments args = new_arguments()
        cdef size_t rows = self.shape.steps * self.shape.simulators
        cdef float *by_features = args.floats(above, "above", rows * self.features)
        cdef c.parameters *out = self.take_parameters(args, gradients, WRITE)
        self.require_rows(rows)
        self.busy = True
        with nogil:
            kernels.delta_backward(self.state, by_features, out)
        self.busy = False

    def means(self, out, /):
        """Write the mean in step 0 of each input channel of each layer."""
        cdef Arguments args = new_arguments()
        cdef float *channels = args.floats(out, "out", self.channels, WRITE)
        self.require_rows(self.shape.simulators)
        kernels.delta_means(self.state, channels)

    def active(self, out, /):
        """Write for each input channel of each layer 0 if it was 0 throughout the rollout, else 1."""
        cdef Arguments args = new_arguments()
        cdef float *channels = args.floats(out, "out", self.channels, WRITE)
        self.require_rows(self.shape.simulators)
        kernels.delta_active(self.state, self.rows, channels)


cdef c.linear take_linear(Arguments args, x, weight) except *:
    cdef Buffer *inputs = take_matrix(args, x, "x", "f")
    cdef Buffer *matrix = take_matrix(args, weight, "weight", "f")
    cdef Py_ssize_t *shape = matrix.view.shape
    if inputs.view.shape[1] != shape[0] or shape[0] == 0 or shape[1] % c.STRIP or shape[1] > LARGEST_COUNT:
        raise ValueError(f"expected x (n, inputs) and weight (inputs, a multiple of {<int>c.STRIP})")
    return c.linear(inputs.view.shape[0], shape[0], shape[1], inputs.view.buf, matrix.view.buf)


def linear_forward(x, weight, bias, out, /):
    """Write relu(x @ weight + bias), for the outputs x (n, inputs) of a ReLU, whose zeros are skipped."""
    cdef Arguments args = new_arguments()
    cdef c.linear layer = take_linear(args, x, weight)
    cdef float *offsets = args.floats(bias, "bias", layer.outputs)
    cdef float *y = args.floats(out, "out", layer.rows * layer.outputs, WRITE)
    with nogil:
        kernels.linear_forward(layer, offsets, y)


def linear_backward(x, weight, above, by_weight, below, /):
    """Add x.T @ above to by_weight, and set below to (above @ weight.T) * (x > 0). Zeros of x are skipped."""
    cdef Arguments args = new_arguments()
    cdef c.linear layer = take_linear(args, x, weight)
    cdef float *by_outputs = args.floats(above, "above", layer.rows * layer.outputs)
    cdef float *by_matrix = args.floats(by_weight, "by_weight", layer.inputs * layer.outputs, WRITE)
    cdef float *by_inputs = args.floats(below, "below", layer.rows * layer.inputs, WRITE)
    with nogil:
        kernels.linear_backward(layer, by_outputs, by_matrix, by_inputs)
