/* Vectors of the instruction set that is being compiled for, and what makes GCC and Clang treat a kernel alike. */
#ifndef GALA_MPI_VECTORS_H
#define GALA_MPI_VECTORS_H

/* Floats in a vector. One that is wider than the registers goes through the stack. */
#ifdef __AVX2__
enum { WIDTH = 8 };
#else
enum { WIDTH = 4 };
#endif

typedef float lanes __attribute__((vector_size(WIDTH * sizeof(float)), aligned(sizeof(float)), may_alias));

#define INLINE static inline __attribute__((always_inline))
/* For a hot loop that needs the registers to itself. */
#define OUT_OF_LINE static __attribute__((noinline))

/* Before a short loop whose length is a constant after inlining. Given a count, Clang unrolls before it inlines. */
#ifdef __clang__
#define UNROLLED _Pragma("clang loop unroll(full)")
#else
#define UNROLLED _Pragma("GCC unroll 8")
#endif

#endif
