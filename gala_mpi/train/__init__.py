"""Training.

`train` and the command both run a `launch`: it builds a `Trainer`, runs the `loop`, and ends in `shutdown`.

`gala_mpi.train` names both this package and the function. An import of any of the package's modules would replace a
function of that name, so the package itself can be called.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class _CallablePackage(ModuleType):
    def __call__(self, *arguments: Any, **settings: Any) -> Any:
        return self.__wrapped__(*arguments, **settings)

    @property
    def __wrapped__(self) -> Callable[..., Any]:
        """The function, where `inspect.signature` looks for it."""
        from gala_mpi.train.api import train

        return train

    def __reduce__(self) -> tuple[object, ...]:
        # Like a function, it can be sent to a pool of processes.
        return importlib.import_module, (__name__,)

    def __getattribute__(self, name: str) -> Any:
        # For help(gala_mpi.train).
        return self.__wrapped__.__doc__ if name == "__doc__" else super().__getattribute__(name)


sys.modules[__name__].__class__ = _CallablePackage
