"""Actor-learners that average their policies by asynchronous gossip over one-sided MPI.

`train`, `load_policy` and `evaluate` do from Python what the commands do. `Gossip` adds gossip to any PyTorch training
loop. The names in `__all__` are public; all others may change in any version. Importing this package initialises no
MPI, seeds nothing and starts no thread. Calling `train` or using `Gossip` imports `mpi4py.MPI`, which initialises MPI.
"""

import copyreg
import importlib
import sys

import lazy_loader

__version__ = "0.4.0"
# Each name of __init__.pyi is imported on first use, as a topology needs neither torch nor MPI.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__all__ += ["__version__"]
# lazy_loader gives this module a class of its own, which cloudpickle does not take for a module. A user's function that
# names `gala_mpi` must still reach a worker.
copyreg.pickle(type(sys.modules[__name__]), lambda module: (importlib.import_module, (module.__name__,)))
