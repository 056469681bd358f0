/* The kernels are compiled once for each instruction set, with VARIANT defined as its name. Bindings call them through
 * the table of the set in use. GCC 11 and Clang 16 cannot do the same with `target_clones`. */
#ifndef GALA_MPI_KERNELS_H
#define GALA_MPI_KERNELS_H

#if defined(__FAST_MATH__) || __FINITE_MATH_ONLY__
#error "This compiler forces fast math, which makes the kernels wrong. Install with CC=gcc."
#endif

#include "centre.h"
#include "checksum.h"
#include "delta.h"
#include "dense.h"
#include "imagine.h"
#include "learn.h"
#include "mix.h"
#include "relay.h"
#include "sac.h"
#include "screens.h"
#include "sparse.h"
#include "wire.h"

#define EACH_KERNEL(X) \
    X(centre) X(checksum) X(checked_copy) X(digest) X(delta_new) X(delta_free) X(delta_begin) X(delta_forward) \
    X(delta_backward) X(delta_means) X(delta_active) X(dense_scratch) X(dense_values) X(dense_act) X(dense_gradient) \
    X(scale_frames) X(scale_frames_bfloat16) X(normalise_frames) X(normalise_frames_bfloat16) X(rmsprop) X(adam) \
    X(lambda_returns) X(mix) X(exchange) X(average) X(sketch) X(to_grey) X(push_frame) X(linear_forward) \
    X(linear_backward) X(pack) X(all_finite) X(squared_norm) X(relay) X(sac_scratch) X(sac_critics) X(sac_actor) \
    X(approach) X(imagine_scratch) X(imagine_plant) X(imagine_reward) X(imagine_policy)

#define POINTER_TO(name) __typeof__(name) *name;
struct kernels {
    EACH_KERNEL(POINTER_TO)
};

#ifdef VARIANT
/* To the linker, `mix` is mix_avx2, for example. */
#define OF_VARIANT(name) __asm__(#name "_" VARIANT)
#define RENAME(name) extern __typeof__(name) name OF_VARIANT(name);
EACH_KERNEL(RENAME)
#else
/* Written on import, before any binding can read it. */
extern const struct kernels *kernels;
#endif

#endif
