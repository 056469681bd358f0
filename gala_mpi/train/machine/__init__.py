"""Checks of the launcher, the cores, the shared memory and the GPU, which training makes at its start."""
