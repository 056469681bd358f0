"""What benchmarks and tests run on: MPI launchers, virtual hosts, a local Slurm and synthetic runs.

Scripts put benchmarks/ on the module path to import it; pytest does so by pyproject.toml.
"""
