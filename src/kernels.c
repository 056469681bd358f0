/* The table of one instruction set's kernels. */
#include "kernels.h"

#define ENTRY(name) name,
const struct kernels table OF_VARIANT(kernels) = {EACH_KERNEL(ENTRY)};
