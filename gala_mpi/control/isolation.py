"""Copies of a user's controller that share no state, wherever its Python code keeps that.

`deepcopy` copies an object's attributes, but leaves functions, classes and modules as they are, and with them their
globals, class attributes and closures. Here the user's own ones are made again too, and are put into `deepcopy`'s memo,
so that everything in a copy refers to the new ones. Libraries are not copied.
"""

from __future__ import annotations

import contextlib
import copy
import dis
import gc
import logging
import random
import site
import sys
import sysconfig
from abc import ABCMeta
from collections.abc import Iterator, Mapping
from importlib.machinery import EXTENSION_SUFFIXES
from types import (
    CellType,
    CodeType,
    FrameType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

import gymnasium
import numpy as np

Memo = dict[int, Any]
LIBRARY_FOLDERS = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
# What loads compiled code, whose static variables no copy can reach.
FOREIGN_FUNCTION_MODULES = frozenset({"ctypes", "_ctypes", "ctypeslib", "cffi", "_cffi_backend"})
# A variable that holds one of these is no state of the controller. A copy of the environment would stand still, and
# copies of a generator would repeat each other.
SHARED_TYPES = (gymnasium.Env, gymnasium.Space, np.random.Generator, np.random.RandomState, random.Random)
# A class must have these when it is made.
CLASS_BASICS = ("__module__", "__slots__", "__orig_bases__")


class Original:
    """A controller as the user gave it, with all of the user's code that it reaches. It is only read, never called.

    Args:
        controller: A function, a class or a callable object.
        package: The name of a package that counts as the user's even if it is installed.

    Attributes:
        controller: As it was given.
        may_share_state: Whether its copies reach something that is not copied, and that may hold state: compiled code,
            a module that a function imports, or an object that cannot be copied. It is known after the first `copy`.
    """

    def __init__(self, controller: Any, package: str = "") -> None:
        self.controller = controller
        self.may_share_state = False
        self._package = package
        self._seen: dict[int, Any] = {}
        # The names that the user's functions use, of globals and attributes alike.
        self._names: set[str] = set()
        self._namespaces: dict[int, dict[str, Any]] = {}
        self._modules: list[ModuleType] = []
        self._functions: list[FunctionType] = []
        self._classes: list[type] = []
        self._methods: list[MethodType] = []
        variables = [controller]
        while variables:
            self._explore(variables)
            used = (space[name] for space in self._namespaces.values() for name in self._names.intersection(space))
            variables = [value for value in used if id(value) not in self._seen]
        self.may_share_state |= bool(self._names & FOREIGN_FUNCTION_MODULES)

    def __deepcopy__(self, memo: Memo) -> Original:
        """A controller may hold a loaded policy, which holds its own base controller."""
        return self

    def copy(self) -> Any:
        """Make a copy with its own globals, class attributes and closures.

        Raises what `deepcopy` raises if the controller is an object that cannot be copied.
        """
        memo: Memo = {}
        # All code exists before any value is copied, since values refer to code and code to values.
        modules = {key: _shallow_module(namespace) for key, namespace in self._namespaces.items()}
        memo.update({id(module): modules[id(vars(module))] for module in self._modules})
        for function in self._functions:
            own = modules.get(id(function.__globals__))
            memo[id(function)] = _shallow_function(function, vars(own) if own else function.__globals__, memo)
        # Bases come before their subclasses.
        classes = sorted(self._classes, key=lambda one: len(one.__mro__))
        for kind in classes:
            memo[id(kind)] = _empty_class(kind, memo)
        for kind in classes:
            for name, member in _members(kind).items():
                setattr(memo[id(kind)], name, _rebound(member, memo))

        for method in self._methods:
            owner = self._copy_variable(method.__self__, memo)
            memo[id(method)] = MethodType(memo[id(method.__func__)], owner)
        for kind in classes:
            for name, member in _members(kind).items():
                if not name.startswith("__") and not hasattr(type(member), "__get__"):
                    setattr(memo[id(kind)], name, self._copy_variable(member, memo))
        for function in self._functions:
            self._fill_function(function, memo)
        for key, namespace in self._namespaces.items():
            for name in self._names.intersection(namespace):
                vars(modules[key])[name] = self._copy_variable(namespace[name], memo)
        if isinstance(self.controller, MethodType):
            # Unlike a variable, the controller itself must not be shared.
            copy.deepcopy(self.controller.__self__, memo)
        return copy.deepcopy(self.controller, memo)

    def _explore(self, variables: list[Any]) -> None:
        """Find the user's code among these values and all that they hold."""
        pending = [(value, True) for value in variables]
        while pending:
            value, is_variable = pending.pop()
            if id(value) in self._seen:
                continue
            self._seen[id(value)] = value
            self._note_compiled_code(value)
            if isinstance(value, ModuleType):
                self._add_module(value)
            elif isinstance(value, FunctionType):
                pending += [(held, True) for held in self._add_function(value, is_variable)]
            elif isinstance(value, type):
                pending += [(held, True) for held in self._add_class(value)]
            elif not (isinstance(value, logging.Logger | FrameType | Original) or _is_shared(value)):
                if isinstance(value, MethodType) and self._is_own_function(value.__func__):
                    self._methods.append(value)
                pending += [(held, False) for held in gc.get_referents(value) if gc.is_tracked(held)]

    def _add_module(self, module: ModuleType) -> None:
        if type(module) is ModuleType and self._is_own(vars(module)) and not _is_compiled(vars(module)):
            self._modules.append(module)
            self._namespaces[id(vars(module))] = vars(module)

    def _add_function(self, function: FunctionType, is_variable: bool) -> list[Any]:
        """Note a function to copy, and return the values that it holds."""
        if self._is_own_function(function):
            self._namespaces[id(function.__globals__)] = function.__globals__
            for code in _nested_code(function.__code__):
                self._names.update(code.co_names)
                self.may_share_state |= any(one.opname == "IMPORT_NAME" for one in dis.get_instructions(code))
        # A library's closure may be a decorator around the user's function, or a controller that it has made.
        elif not (is_variable and function.__closure__):
            return []
        self._functions.append(function)
        cells = [value for cell in function.__closure__ or () for value in _contents(cell)]
        return [*cells, function.__defaults__, function.__kwdefaults__, *vars(function).values()]

    def _add_class(self, kind: type) -> list[Any]:
        """Note a class to copy, and return its bases and members. Other metaclasses' classes are shared."""
        namespace = _module_namespace(kind.__module__)
        is_own = namespace is not None and self._is_own(namespace) and not _is_compiled(namespace)
        if type(kind) not in (type, ABCMeta) or not (is_own or any(map(self._is_own_function, vars(kind).values()))):
            return []
        self._classes.append(kind)
        return [*kind.__bases__, *_members(kind).values()]

    def _note_compiled_code(self, value: Any) -> None:
        if isinstance(value, ModuleType):
            namespace: Mapping[str, Any] | None = vars(value)
        else:
            namespace = _module_namespace(getattr(value if callable(value) else type(value), "__module__", None))
        if namespace is not None:
            loads_code = str(namespace.get("__name__")).partition(".")[0] in FOREIGN_FUNCTION_MODULES
            self.may_share_state |= loads_code or (_is_compiled(namespace) and self._is_own(namespace))

    def _is_own_function(self, value: Any) -> bool:
        return isinstance(value, FunctionType) and self._is_own(value.__globals__)

    def _is_own(self, namespace: Mapping[str, Any]) -> bool:
        """Whether these are the globals of the user's script, notebook or module, and not of a library."""
        package = str(namespace.get("__name__")).partition(".")[0]
        if package == "gala_mpi":
            return False
        if package in ("__main__", self._package):
            return True
        if file := namespace.get("__file__"):
            return not file.startswith(LIBRARY_FOLDERS)
        # Code that was given to `exec`, or a folder of modules. A built-in module has a spec and no path.
        return namespace.get("__spec__") is None or "__path__" in namespace

    def _fill_function(self, function: FunctionType, memo: Memo) -> None:
        made: FunctionType = memo[id(function)]
        for cell in function.__closure__ or ():
            for value in _contents(cell):
                memo[id(cell)].cell_contents = self._copy_variable(value, memo)
        made.__defaults__ = self._copy_variable(function.__defaults__, memo)
        made.__kwdefaults__ = self._copy_variable(function.__kwdefaults__, memo)
        made.__dict__.update({name: self._copy_variable(value, memo) for name, value in vars(function).items()})

    def _copy_variable(self, value: Any, memo: Memo) -> Any:
        """Return a deep copy, or the value itself if it is to be shared or cannot be copied."""
        if id(value) in memo:
            return memo[id(value)]
        if isinstance(value, ModuleType) or _is_shared(value):
            return value
        # A failure must leave no half-made object in the memo.
        trial = dict(memo)
        try:
            made = copy.deepcopy(value, trial)
        except Exception:
            self.may_share_state = True
            return value
        memo.update(trial)
        return made


def _is_shared(value: Any) -> bool:
    return isinstance(value.__self__ if isinstance(value, MethodType) else value, SHARED_TYPES)


def _module_namespace(name: object) -> dict[str, Any] | None:
    return getattr(sys.modules.get(name), "__dict__", None) if isinstance(name, str) else None


def _is_compiled(namespace: Mapping[str, Any]) -> bool:
    return str(namespace.get("__file__")).endswith(tuple(EXTENSION_SUFFIXES))


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _nested_code(inner)


def _contents(cell: CellType) -> list[Any]:
    """Return a list with the value of a closure's variable, which is empty if it has none yet."""
    with contextlib.suppress(ValueError):
        return [cell.cell_contents]
    return []


def _members(kind: type) -> dict[str, Any]:
    """Return what the class defines, without what Python adds to each new class."""
    return {
        name: member
        for name, member in vars(kind).items()
        if name != "_abc_impl" and not isinstance(member, GetSetDescriptorType | MemberDescriptorType)
    }


def _shallow_module(namespace: Mapping[str, Any]) -> ModuleType:
    module = ModuleType(str(namespace.get("__name__")))
    vars(module).update(namespace)
    return module


def _shallow_function(function: FunctionType, namespace: dict[str, Any], memo: Memo) -> FunctionType:
    """Functions that share a variable, such as a controller and its `reset`, share its new cell."""
    cells = tuple(memo.setdefault(id(cell), CellType(*_contents(cell))) for cell in function.__closure__ or ())
    made = FunctionType(function.__code__, namespace, function.__name__, function.__defaults__, cells)
    for name in ("__module__", "__qualname__", "__doc__", "__kwdefaults__"):
        setattr(made, name, getattr(function, name))
    return made


def _empty_class(kind: type, memo: Memo) -> type:
    bases = tuple(memo.get(id(base), base) for base in kind.__bases__)
    basics = {name: member for name, member in vars(kind).items() if name in CLASS_BASICS}
    return type(kind)(kind.__name__, bases, {**basics, "__qualname__": kind.__qualname__})


def _rebound(member: Any, memo: Memo) -> Any:
    """Return the member of a class with the copies of the functions in it."""
    if isinstance(member, staticmethod | classmethod):
        return type(member)(_rebound(member.__func__, memo))
    if type(member) is property:
        return property(*(_rebound(part, memo) for part in (member.fget, member.fset, member.fdel)))
    return memo.get(id(member), member)
