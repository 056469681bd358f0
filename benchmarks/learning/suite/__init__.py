"""The runner of all learning benchmarks. `__main__` has the command, and `grids` the form of its lists."""
