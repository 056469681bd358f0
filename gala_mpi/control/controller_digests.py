"""Digests of a controller's code and gains, by which a later edit is noticed. Local.

They cover the functions and classes that the controller names, in its own module and in others that are not installed,
the constants that these read, and the attributes of a new instance. Comments, docstrings and layout do not count.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import hashlib
import inspect
import logging
import sys
import sysconfig
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from gala_mpi.control.controllers import Controller, find_controller, instantiate
from gala_mpi.control.corrected import SETTING
from gala_mpi.envs.seeding import save_globals, seed_globals
from gala_mpi.errors import ConfigError
from gala_mpi.runs.controller_file import CONTROLLER_FILE, read_digests

# They end cycles, and bound the work for an object that holds a whole model.
DEEPEST = 12
MOST_VALUES = 100_000
# Another machine may round a derived gain differently.
DIGITS = 10
MOST_NAMED = 3
WHOLE = "the controller"
INSTALLED = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def digests_of(name: str, *, reset: bool | None = None) -> dict[str, str]:
    """A digest for each part of the base controller `name`, such as "PI.__call__" or "GAIN". Raises ConfigError.

    `reset`: whether to call a copy's reset() first. By default that is done for an object, which may have been used.
    """
    pattern = find_controller(SETTING, name)
    if reset is None:
        reset = not isinstance(pattern, type)
    restore = save_globals()
    try:
        seed_globals(0)
        controller = instantiate(SETTING, name, pattern)
        if reset and callable(clear := getattr(controller, "reset", None)):
            # The first episode reports an error of reset().
            with contextlib.suppress(Exception):
                clear()
        return _Parts(controller).digests
    finally:
        restore()


def edited_parts(stored: dict[str, str], name: str) -> list[str]:
    """Name the parts of a controller that differ from the `stored` digests, both before and after its reset()."""
    if not stored:
        return []
    edited = _differing(stored, digests_of(name, reset=False))
    after_reset = _differing(stored, digests_of(name, reset=True)) if edited else []
    return [part for part in edited if part in after_reset]


def _differing(stored: dict[str, str], now: dict[str, str]) -> list[str]:
    # An object's attributes are compared one by one, since a call may add some.
    has_attributes = any(part.startswith("self.") for part in now)
    compared = {part: digest for part, digest in now.items() if part != WHOLE or not has_attributes}
    # Code that was given to `python -c` has no source, so a missing part is no sign of an edit.
    return [part for part, digest in compared.items() if stored.get(part, digest) != digest]


def check_unedited(run: Path, name: str) -> dict[str, str]:
    """Return the digests of the base controller, if it is the one that the run has trained with.

    Raises ConfigError if it is not or cannot be made, and UsageError if the run's record cannot be read.
    """
    if edited := edited_parts(read_digests(run), name):
        parts = ", ".join(edited[:MOST_NAMED]) + (", ..." if len(edited) > MOST_NAMED else "")
        raise ConfigError.because(
            SETTING,
            f"{name} has changed since the run last trained ({parts}), but the policy has learned to correct the old "
            f"one; restore it, or train a new run; if it acts exactly as before, delete {run / CONTROLLER_FILE}",
        )
    return digests_of(name)


class _Parts:
    """Walks from a controller to all that it uses. Names lack the module, as a script's code may move into one."""

    def __init__(self, controller: Controller) -> None:
        self._texts: dict[str, set[str]] = {}
        self._seen: set[int] = set()
        self._values_left = MOST_VALUES
        self._module = getattr(getattr(controller, "func", controller), "__module__", None)
        self._add(WHOLE, controller)
        if not inspect.isroutine(controller):
            for name, value in _attributes(controller).items():
                self._add(f"self.{name}", value)

    @property
    def digests(self) -> dict[str, str]:
        texts = {name: "\n".join(sorted(own)).encode(errors="replace") for name, own in self._texts.items()}
        return {name: hashlib.blake2b(text, digest_size=8).hexdigest() for name, text in reversed(texts.items())}

    def _add(self, name: str, value: Any) -> None:
        # What begins empty is a log or a cache, and fills without an edit.
        if isinstance(value, list | dict | set) and not value:
            return
        text = self._describe(value, 0)
        self._texts.setdefault(name, set()).add(text)

    def _describe(self, value: Any, depth: int) -> str:
        self._values_left -= 1
        if depth > DEEPEST or self._values_left < 0 or isinstance(value, ModuleType | logging.Logger):
            return ""
        if isinstance(value, float):
            return f"{value:.{DIGITS}g}"
        if value is None or isinstance(value, int | complex | str | bytes):
            return repr(value)
        if isinstance(value, FunctionType | type):
            self._visit(value)
            return "code"
        if (numbers := _numbers(value)) is not None:
            return numbers
        return f"({', '.join(self._describe_members(value, depth + 1))})"

    def _describe_members(self, value: Any, depth: int) -> list[str]:
        if isinstance(value, MethodType):
            value = [value.__func__, value.__self__]
        elif isinstance(value, functools.partial):
            value = [value.func, value.args, value.keywords]
        if isinstance(value, list | tuple):
            return [self._describe(one, depth) for one in value]
        if isinstance(value, set | frozenset):
            return sorted(self._describe(one, depth) for one in value)
        if not isinstance(value, dict):
            self._visit(type(value))
            # A library's object may hold a clock or a handle. Only a network's tensors are known to be gains.
            if not self._is_own(type(value)) and not hasattr(value, "state_dict"):
                return [self._describe(one, depth) for name, one in _attributes(value).items() if name[:1] != "_"]
            value = _attributes(value)
        return sorted(f"{self._describe(key, depth)}: {self._describe(one, depth)}" for key, one in value.items())

    def _is_own(self, code: Any) -> bool:
        module = code.__name__ if isinstance(code, ModuleType) else code.__module__
        file = getattr(sys.modules.get(module), "__file__", None)
        return module in (self._module, "__main__") or (file is not None and not file.startswith(INSTALLED))

    def _visit(self, code: FunctionType | type) -> None:
        if id(code) in self._seen or not self._is_own(code):
            return
        self._seen.add(id(code))
        if isinstance(code, FunctionType):
            self._visit_function(code)
            return
        for base in code.__bases__:
            self._visit(base)
        for name, member in list(vars(code).items()):
            # Static methods, class methods and properties hold their function.
            value = getattr(member, "__func__", getattr(member, "fget", member))
            if isinstance(value, FunctionType) or not name.startswith(("__", "_abc_")):
                self._add(f"{code.__name__}.{name}", value)

    def _visit_function(self, function: FunctionType) -> None:
        if (source := _source(function)) is not None:
            self._texts.setdefault(f"{function.__name__}()", set()).add(source)
        self._add(f"the defaults of {function.__name__}()", [function.__defaults__, function.__kwdefaults__])
        names = sorted(set(_names(function.__code__)))
        used = {name: function.__globals__[name] for name in names if name in function.__globals__}
        # What the function assigns is its state, and changes without an edit.
        state = {one.argval for one in dis.get_instructions(function) if one.opname in ("STORE_GLOBAL", "STORE_DEREF")}
        for name, value in (used | _closure_variables(function)).items():
            if name in state:
                continue
            if isinstance(value, ModuleType) and self._is_own(value):
                for attribute in filter(vars(value).__contains__, names):
                    self._add(f"{name}.{attribute}", vars(value)[attribute])
            elif not name.startswith("__"):
                self._add(name, value)


def _closure_variables(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # A cell is empty until its variable is assigned.
        with contextlib.suppress(ValueError):
            variables[name] = cell.cell_contents
    return variables


def _attributes(value: Any) -> Mapping[str, Any]:
    slots = [name for name in getattr(type(value), "__slots__", ()) if hasattr(value, name)]
    return {name: getattr(value, name) for name in slots} | dict(getattr(value, "__dict__", {}))


def _numbers(value: Any) -> str | None:
    """The digest of an array or a tensor, rounded to float32; None for anything else."""
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().float().numpy()
    if not isinstance(value, np.ndarray | np.generic) or value.dtype.kind not in "biuf":
        return None
    with np.errstate(over="ignore"):
        return hashlib.blake2b(value.astype(np.float32).tobytes(), digest_size=8).hexdigest()


def _names(code: CodeType) -> Iterator[str]:
    """The names of globals and attributes in the code, and in the functions within it."""
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names(inner)


def _source(function: FunctionType) -> str | None:
    """Its source in a standard form, without docstrings; None if there is none. Bytecode would vary with Python."""
    with contextlib.suppress(OSError, TypeError, SyntaxError):
        tree = ast.parse(textwrap.dedent(inspect.getsource(function.__code__)))
        if function.__name__ == "<lambda>":
            # Its lines hold a whole statement.
            return " ".join(ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Lambda))
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef) and ast.get_docstring(node) is not None:
                del node.body[0]
        return ast.unparse(tree)
    return None
