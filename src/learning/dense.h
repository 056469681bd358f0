/* A policy of two multilayer perceptrons, actor and critic: acting, and PPO's or A2C's loss with its gradient. With one
 * layer each they are the heads of a larger network, whose features are then the observations. */
#ifndef GALA_MPI_DENSE_H
#define GALA_MPI_DENSE_H

#include <stddef.h>
#include <stdint.h>

/* `weight` (outputs, inputs) and `bias` (outputs,) are offsets into the flat parameters. */
struct layer {
    int64_t weight, bias, inputs, outputs;
};

struct dense {
    const float *data;
    /* `depth` layers of the actor, then as many of the critic. All but the last of each have tanh, or ReLU. */
    const struct layer *layers;
    size_t depth;
    int relu;
    /* The options of each component of an action; NULL for Gaussian actions, with deviations at offset `log_std`. */
    const int64_t *choices;
    size_t components, log_std;
    /* Below this log-probability, an option's own gradient is added to the entropy's. */
    float log_floor;
};

/* Transitions, of which the loss takes `count` by their numbers in `rows`. Actions are int64 or float. */
struct minibatch {
    const float *observations;
    const void *actions;
    const float *log_probs, *advantages, *returns;
    const uint8_t *valid;
    const int64_t *rows;
    size_t count;
    /* Laid out as the observations are. Unless it is NULL, the loss's gradient by them is added to it. */
    float *by_observations;
};

/* Each valid row counts `weight` times. A negative `clip_range` selects A2C's loss, which reads no log_probs.
 * The references are in gala_mpi/learning: `total_loss` in ppo.py, whose `Coefficients` follow
 * `weight` here, and `actor_critic_loss` in a2c.py. tests/learning/test_references.py compares with them. */
struct loss {
    float weight, clip_range, value_weight, entropy_weight, kl_penalty, action_penalty;
};

enum { POLICY_LOSS, VALUE_LOSS, ENTROPY, KL_DIVERGENCE, CLIP_FRACTION, TERMS };

/* Floats of scratch memory for a call below on `count` rows. */
size_t dense_scratch(const struct dense *policy, size_t count);

void dense_values(const struct dense *policy, size_t count, const float *observations, float *values, float *scratch);

/* `noise` (count, outputs of the actor): standard normal numbers, or logarithms of draws from Exp(1). */
void dense_act(const struct dense *policy, size_t count, const float *observations, const float *noise, void *actions,
               float *log_probs, float *scratch);

/* Adds to `grad`, which is laid out as the parameters are, and to `terms`. */
void dense_gradient(const struct dense *policy, const struct minibatch *batch, const struct loss *loss, float *grad,
                    double terms[TERMS], float *scratch);

#endif
