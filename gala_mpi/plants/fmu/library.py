"""One simulator's copy of an FMU's files, and the shared library that is loaded from it."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

from gala_mpi.errors import abridged
from gala_mpi.plants.fmu.archive import CO_SIMULATION, Archive

UNPACKED = "fmu-unpacked-"


class Library:
    """The FMU, unpacked below `parent` and loaded. Raises ValueError if it cannot be.

    Each simulator has a copy of its own, so that the library's global variables are not shared.

    Attributes:
        fmu: FMPy's object for the library. `reload` replaces it.
    """

    def __init__(self, archive: Archive, interface: str, parent: Path) -> None:
        self._archive = archive
        self._interface = interface
        self._parent = parent
        self.fmu: Any = None
        self._descriptor = os.open(parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self._unpack()
            self._load()
        except BaseException:
            self.close()
            raise

    def reload(self) -> None:
        """Load the library again, which gives its global variables their first values. It must have no instance."""
        path = self.fmu.dll._name
        self._unload()
        if _is_loaded(path):
            # Many libraries in C++ cannot be unloaded, and only another file gives a fresh one.
            self._unpack()
        self._load()

    def close(self) -> None:
        """Unload the library, and remove the copy."""
        self._unload()
        self._remove_copies()
        os.close(self._descriptor)

    def _remove_copies(self) -> None:
        """Remove this copy, and those that a killed job has left."""
        for folder in self._parent.glob(f"{UNPACKED}*"):
            shutil.rmtree(folder, ignore_errors=True)

    def _unpack(self) -> None:
        self._remove_copies()
        # Under an earlier name, the loader would return the library that it already has.
        self._folder = Path(tempfile.mkdtemp(prefix=UNPACKED, dir=self._parent))
        self._archive.unpack(self._folder)

    def _load(self) -> None:
        from fmpy import fmi2, fmi3

        archive = self._archive
        classes = (fmi2.FMU2Model, fmi3.FMU3Model)
        if self._interface == CO_SIMULATION:
            classes = (fmi2.FMU2Slave, fmi3.FMU3Slave)
        try:
            # FMPy changes the working directory, and does not return if it fails.
            with contextlib.chdir("."):
                self.fmu = classes[archive.version - 2](
                    guid=archive.description.guid,
                    modelIdentifier=archive.interfaces[self._interface].modelIdentifier,
                    unzipDirectory=str(self._folder),
                )
        except Exception as error:
            raise ValueError(self._explain(error)) from error
        # FMI 2 passes the resources' folder as a URI, and many FMUs do not decode its escapes. This path has none,
        # whatever the run's folder is called. It names the process, so the FMU's child processes can use it too.
        process = Path("/proc/self").resolve()
        self.fmu.unzipDirectory = f"{process}/fd/{self._descriptor}/{self._folder.name}"

    def _unload(self) -> None:
        if self.fmu is not None:
            self.fmu.freeLibrary()
            self.fmu = None

    def _explain(self, error: Exception) -> str:
        name = self._archive.path.name
        if missing := re.search(r"(\S+): cannot open shared object file", str(error)):
            remedy = "install it on every node, or add its folder to LD_LIBRARY_PATH"
            return f"{name} needs the library {missing[1]}; {remedy}"
        reason = abridged(str(error.__context__ or error).replace(f"{self._folder}/", ""))
        return f"{name} cannot be loaded ({reason}); export or compile it on a system like this"


def _is_loaded(path: str) -> bool:
    try:
        ctypes.CDLL(path, mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    return True
