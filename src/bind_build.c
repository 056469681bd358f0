/* Chooses the kernels for this processor, and tells Python the compiler and the instruction set. */
#include "module.h"

#include <stdlib.h>
#include <string.h>

#include "kernels.h"

extern const struct kernels kernels_baseline, kernels_avx2, kernels_avx512;
const struct kernels *kernels;

/* Takes the widest set that the processor has, or a narrower one that is `wanted`. Returns its name. */
static const char *choose(const char *wanted)
{
    kernels = &kernels_baseline;
#ifdef __x86_64__
    /* The features are those that CMakeLists.txt enables. */
#define HAS __builtin_cpu_supports
    if (strcmp(wanted, "sse2") == 0 || !(HAS("avx2") && HAS("bmi") && HAS("bmi2") && HAS("fma")))
        return "sse2";
    kernels = &kernels_avx2;
    if (strcmp(wanted, "avx2") == 0 || !(HAS("avx512f") && HAS("avx512bw") && HAS("avx512dq") && HAS("avx512vl")))
        return "avx2";
    kernels = &kernels_avx512;
    return "avx512";
#elif defined(__aarch64__)
    (void)wanted;
    return "neon";
#else
    (void)wanted;
    return "baseline";
#endif
}

int add_build(PyObject *module)
{
    static const char *chosen;
    const char *wanted = getenv("GALA_MPI_INSTRUCTION_SET");
    if (chosen == NULL)
        chosen = choose(wanted ? wanted : "");
    if (PyModule_AddStringConstant(module, "INSTRUCTION_SET", chosen) < 0)
        return -1;
    return PyModule_AddStringConstant(module, "COMPILER", COMPILER);
}
