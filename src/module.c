/* The Python module, gala_mpi._native. */
#include "module.h"

static PyModuleDef_Slot slots[] = {
    {Py_mod_exec, add_build},
    {Py_mod_exec, add_wire},
    {Py_mod_exec, add_checksum},
    {Py_mod_exec, add_mix},
    {Py_mod_exec, add_learn},
    {Py_mod_exec, add_relay},
    {Py_mod_exec, add_dense},
    {Py_mod_exec, add_sac},
    {Py_mod_exec, add_imagine},
    {Py_mod_exec, add_sparse},
    {Py_mod_exec, add_screens},
    {Py_mod_exec, add_moments},
    {Py_mod_exec, add_words},
    {Py_mod_exec, add_watch},
    {0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "gala_mpi._native",
    .m_doc = "Kernels over flat parameters: pack, mix, exchange, all_finite, average, sketch, rmsprop and adam; and\n"
             "scale_frames and normalise_frames. Checksums of messages, and copies that are checked as they are made.\n"
             "Dense policies, sparse convolutions, Atari screens, returns and running statistics.\n"
             "Atomics on a word that processes share: swap and load. A watch over the interpreter's lock, exits from\n"
             "within C, and signals' handlers.",
    .m_slots = slots,
};

PyMODINIT_FUNC PyInit__native(void)
{
    return PyModuleDef_Init(&definition);
}
