"""The command `gala-mpi watch`: a running run, by what its ranks write. It needs neither MPI nor torch.

`observer` reads the run into a `view.View`, which `command` prints or `screen` draws.
"""
