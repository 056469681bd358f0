"""Offline analysis of runs: reads their files through `gala_mpi.runs`, without torch, MPI or compiled code.

`gala-mpi-analysis --help` lists its commands, each a module of its name. Programs begin with `runs.read_run`.
"""

import sys
from importlib.util import find_spec
from pathlib import Path

# In a clone that is not installed, only analysis/ is on the path.
if getattr(find_spec("gala_mpi"), "origin", None) is None:
    sys.path.append(str(Path(__file__).resolve().parents[2]))
