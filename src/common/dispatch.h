/* The kernels are compiled once for each instruction set, with VARIANT defined as its name. Bindings call them through
 * the table of the set in use. GCC 11 and Clang 16 cannot do the same with `target_clones`.
 *
 * Each extension's kernels.h defines EACH_KERNEL, and then includes this file. */
#ifndef GALA_MPI_DISPATCH_H
#define GALA_MPI_DISPATCH_H

#if defined(__FAST_MATH__) || __FINITE_MATH_ONLY__
#error "This compiler forces fast math, which makes the kernels wrong. Install with CC=gcc."
#endif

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
/* Written on import by `choose_kernels`, before any binding can read it. */
extern const struct kernels *kernels;

/* Take the widest set that the processor has, or the narrower one in GALA_MPI_INSTRUCTION_SET. Returns its name. */
const char *choose_kernels(void);
#endif

#endif
