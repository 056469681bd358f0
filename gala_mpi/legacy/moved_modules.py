"""Import paths of earlier releases. Each gives the very module that has its contents now, on first use."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "gala_mpi.cli": "gala_mpi.commands.cli",
    "gala_mpi.envs.tasks": "gala_mpi.envs.making",
    "gala_mpi.job": "gala_mpi.commands.job",
    "gala_mpi.topology": "gala_mpi.gossip.topology.topology",
}


class Aliases:
    """The finder and loader of those paths, for `sys.meta_path`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """None for all other names."""
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave the placeholder to Python."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder: an import gives what `sys.modules` holds afterwards."""
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
