"""MPI as the rest uses it: windows that other ranks write into, waits with deadlines, and agreement among ranks."""
