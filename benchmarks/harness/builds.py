"""Builds of the C extensions with other compilers and flags, which one process can load side by side."""

from __future__ import annotations

import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

ROOT = Path(__file__).resolve().parents[2]
INSTRUCTION_SETS = ("sse2", "avx2", "avx512")


def build(variables: str, folder: Path) -> dict[str, Path]:
    """Build in `folder` with `variables` such as "CC=clang CFLAGS=-O0", and return each extension's file by name."""
    environment = os.environ | dict(word.split("=", 1) for word in shlex.split(variables))
    cmake = str(Path(sys.executable).with_name("cmake"))
    configure = ["-S", str(ROOT), "-B", str(folder), f"-DPython_EXECUTABLE={sys.executable}"]
    for arguments in (configure, ["--build", str(folder), "-j", "2"]):
        subprocess.run([cmake, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL, timeout=900)
    return {path.name.partition(".")[0]: path for path in folder.glob("*.so")}


def load(path: Path, instruction_set: str) -> ModuleType:
    """Load the module in `path`, with that instruction set if the processor has it, and else with its widest."""
    # A file is loaded only once, so each instruction set needs a copy.
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, GALA_MPI_INSTRUCTION_SET=instruction_set):
        spec = importlib.util.spec_from_file_location(path.name.partition(".")[0], shutil.copy(path, folder))
        assert spec is not None and spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module
