# What the headers in this folder declare, for Cython. They document each kernel and field.

from libc.stdint cimport int64_t, uint8_t

cdef extern from "kernels.h":
    enum:
        TERMS
        IMAGINED_ROWS, OP_LOAD
        PLANES, MOST_LAYERS, STRIP, MOST_TERMS
        SCREEN_WIDTH, FRAME_SIDE, TALLEST_SCREEN, STACKED, COLOURS

    # dense.h
    struct layer:
        int64_t weight, bias, inputs, outputs
    struct dense:
        const void *data
        const layer *layers
        const int64_t *choices
        size_t depth, components, log_std
        bint relu
        float log_floor
    struct minibatch:
        const void *observations
        const void *actions
        const void *valid
        const float *log_probs
        const float *advantages
        const float *returns
        const int64_t *rows
        size_t count
        float *by_observations
    struct loss:
        float weight, clip_range, value_weight, entropy_weight, kl_penalty, action_penalty

    # sac.h
    struct perceptron:
        const int64_t *widths
        size_t depth
    size_t parameters_of(const perceptron *)
    struct sac:
        perceptron actor, critic
        const float *data
        const float *targets
        float *grad
        float temperature, entropy_baseline, target_pessimism, actor_pessimism, action_penalty
    struct replayed:
        size_t count
        const float *observations
        const float *actions
        const float *rewards
        const float *discounts
        const float *next_observations
        const float *noise

    # imagine.h
    enum activation:
        SILU, TANH, RELU
    struct layers:
        perceptron shape
        const float *data
        activation activation
    struct plant:
        size_t sensors, actuators, changes, actions
        layers network
        const float *weight
        const float *bias
        const float *gains
        const float *ratios
    size_t window_of(const plant *)
    struct curves:
        const float *slopes
        const float *curvatures
        const float *kinks
        const float *corners
        float bias
    struct program:
        size_t length
        const int64_t *codes
        const float *numbers
        void *scratch
        float fallback
    struct reward:
        size_t terms
        layers network
        const void *mixing
        curves simple, hazard
        program program
        float gain, highest, final, forfeit
        bint terminates
    struct actor:
        layers network
        const float *factors
        const float *offsets
        float bound
    struct objective:
        const float *lowest
        const float *highest
        float gamma, effort, roughness, straying, peril, saturation, evenness

    # centre.h, delta.h and sparse.h
    struct centred:
        size_t outputs, taps, inputs
        bint transposed
        const void *weight
        const float *by_bias
        float *bias
        float *by_weight
    struct convolution:
        size_t height, width, inputs, side, stride, down, across, outputs
    struct delta_shape:
        size_t steps, simulators, depth
        convolution layers[MOST_LAYERS]
    struct parameters:
        float *weight
        float *bias
    struct scaling:
        const float *mean
        const float *factor
        float farthest
    struct delta
    struct linear:
        size_t rows, inputs, outputs
        const void *x
        const void *weight

    struct Kernels "kernels":
        void (*rmsprop)(size_t, void *, float *, float *, float, float, double, float, float) nogil
        void (*adam)(size_t, void *, float *, float *, float *, float, float, double, double, float) nogil
        void (*approach)(size_t, float *, void *, float) nogil
        double (*squared_norm)(size_t, void *) nogil
        void (*lambda_returns)(size_t, size_t, void *, float *, float, float *) nogil

        size_t (*dense_scratch)(dense *, size_t) nogil
        void (*dense_values)(dense *, size_t, void *, float *, void *) nogil
        void (*dense_act)(dense *, size_t, void *, float *, void *, float *, void *) nogil
        void (*dense_gradient)(dense *, minibatch *, loss *, float *, double *, void *) nogil

        size_t (*sac_scratch)(sac *) nogil
        void (*sac_critics)(sac *, replayed *, double *, void *) nogil
        void (*sac_actor)(sac *, replayed *, double *, void *) nogil

        size_t (*imagine_scratch)(layers *, size_t, size_t, size_t) nogil
        double (*imagine_plant)(plant *, size_t, float *, float *, float *, void *, float *, void *) nogil
        double (*imagine_reward)(layers *, float *, float *, float *, void *) nogil
        double (*imagine_policy)(
            plant *, reward *, actor *, objective *, size_t, float *, void *, float *, float *, void *
        ) nogil

        bint (*to_grey)(size_t, void *, void *, void *, void *) nogil
        void (*push_frame)(size_t, void *, void *, void *, void *) nogil
        void (*scale_frames)(size_t, size_t, size_t, void *, void *) nogil
        void (*scale_frames_bfloat16)(size_t, size_t, size_t, void *, void *) nogil
        void (*normalise_frames)(size_t, size_t, void *, float *, float *, float, void *) nogil
        void (*normalise_frames_bfloat16)(size_t, size_t, void *, float *, float *, float, void *) nogil
        void (*centre)(centred, float *, void *) nogil
        delta *(*delta_new)(delta_shape *) nogil
        void (*delta_free)(delta *) nogil
        int (*delta_begin)(delta *, parameters *, scaling, uint8_t *) nogil
        int (*delta_forward)(delta *, size_t, scaling, uint8_t *, float *) nogil
        void (*delta_backward)(delta *, float *, parameters *) nogil
        void (*delta_means)(delta *, float *) nogil
        void (*delta_active)(delta *, size_t, float *) nogil
        void (*linear_forward)(linear, float *, float *) nogil
        void (*linear_backward)(linear, float *, float *, float *) nogil

    const Kernels *kernels

cdef extern from "moments.h":
    void update_moments(size_t, size_t, void *, void *, void *, void *)
    bint all_within(size_t, size_t, void *, void *, void *)
    void deviations(size_t, void *, void *, void *, double, double, double, void *)
    void normalise_rows(size_t, size_t, void *, void *, void *, float, void *, void *)
