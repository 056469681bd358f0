"""Training. The function `train` and the command meet in `launch`, which builds a trainer and runs `loop`.

The attribute `gala_mpi.train` is that function, so import these modules with `from gala_mpi.train import ...`.
"""
