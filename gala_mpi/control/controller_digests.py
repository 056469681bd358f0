"""Digests of a base controller's files and gains, by which a later edit is noticed."""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import inspect
import itertools
import sys
import textwrap
from collections.abc import Iterator, Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from gala_mpi.control.controllers import BASE_SETTING, UserController, find_controller
from gala_mpi.control.isolation import is_users_module
from gala_mpi.envs.seeding import save_globals, seed_globals

# They end cycles, and bound the work for an object that holds a whole model.
DEEPEST_GAIN = 6
MOST_PARTS = 10_000


def digest_controller(name: str) -> dict[str, str]:
    """Compute a digest for each part of the base controller `name`, such as "pid.py" or "the value of self.gain".

    The parts are its module, the user's modules that this imports, and the values that a new instance holds after its
    reset(), which a caller may have chosen. Comments, docstrings and layout do not count.

    Raises:
        ConfigError: The controller cannot be found or made.
    """
    code = find_controller(BASE_SETTING, name)
    restore = save_globals()
    try:
        seed_globals(0)
        controller = UserController(BASE_SETTING, name, code)
        # The first episode reports an error of reset().
        with contextlib.suppress(Exception):
            controller.begin_episode()
    finally:
        restore()
    named_module = sys.modules.get(name.partition(":")[0]) if controller.package else None
    # The original leads to the source, and the instance has no state left from the caller's own use.
    parts = itertools.chain(
        _sources([named_module, code], controller.package, set()), _gains("self", controller.instance, DEEPEST_GAIN)
    )
    return {
        part: hashlib.blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()
        for part, text in itertools.islice(parts, MOST_PARTS)
    }


def edited_parts(stored: Mapping[str, str], name: str) -> list[str]:
    """Name the parts of the base controller `name` that differ from the `stored` digests.

    A part that only one side has is no sign of an edit: code may lack its source, or move from a script into a module.
    """
    digests = digest_controller(name) if stored else {}
    return [part for part, digest in digests.items() if stored.get(part, digest) != digest]


def _sources(values: list[Any], package: str, visited: set[int]) -> Iterator[tuple[str, str]]:
    """Yield the name and text of the user's code that these modules, functions, classes or objects lead to."""
    for value in values:
        if value is None or id(value) in visited:
            continue
        visited.add(id(value))
        if isinstance(value, ModuleType):
            if value.__name__ != "__main__" and is_users_module(vars(value), package) and (tree := _parse(value)):
                yield f"{value.__name__.replace('.', '/')}.py", ast.unparse(tree)
                yield from _sources([sys.modules.get(name) for name in _imports(tree, value)], package, visited)
        elif not isinstance(value, FunctionType | type):
            # A partial or a bound method holds its function.
            held = [getattr(value, name, None) for name in ("func", "__func__", "__self__")]
            yield from _sources([type(value), *held], package, visited)
        elif value.__module__ != "__main__":
            yield from _sources([sys.modules.get(value.__module__)], package, visited)
        elif tree := _parse(value):
            # A script also holds what may change, such as the budget. Only what the controller names counts.
            yield f"the code of {value.__qualname__}", ast.unparse(tree)
            variables = _read_variables(tree, vars(sys.modules["__main__"]))
            yield from (gain for item in variables.items() for gain in _gains(*item, DEEPEST_GAIN))
            yield from _sources(list(variables.values()), package, visited)


def _gains(label: str, value: Any, depth: int) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each number, array or string that `value` is or holds."""
    if hasattr(type(value), "detach") and hasattr(type(value), "numpy"):
        value = value.detach().cpu().float().numpy()
    # Another machine may round a derived gain differently.
    if isinstance(value, float):
        yield f"the value of {label}", f"{value:.10g}"
    elif isinstance(value, int | str):
        yield f"the value of {label}", repr(value)
    elif isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        with np.errstate(over="ignore"):
            text = value.astype(np.float32).tobytes().hex()
        yield f"the value of {label}", text
    elif depth and not isinstance(value, ModuleType | type):
        for name, held in _held_values(value).items():
            yield from _gains(f"{label}.{name}", held, depth - 1)


def _held_values(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, functools.partial):
        return {**_held_values(value.func), **dict(enumerate(value.args)), **value.keywords}
    if isinstance(value, MethodType):
        return _held_values(value.__self__)
    if isinstance(value, FunctionType):
        with contextlib.suppress(ValueError):
            cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            return _read_variables(_parse(value), {name: cell.cell_contents for name, cell in cells})
    slots = [name for name in getattr(type(value), "__slots__", ()) if hasattr(value, name)]
    attributes = {name: getattr(value, name) for name in slots} | dict(getattr(value, "__dict__", {}))
    # A library's object may hide a clock or a handle. Only a network's tensors are known to be gains.
    is_library = not is_users_module(getattr(sys.modules.get(type(value).__module__), "__dict__", {}), "")
    if is_library and not hasattr(value, "state_dict"):
        return {name: held for name, held in attributes.items() if not name.startswith("_")}
    return attributes


def _read_variables(tree: ast.AST | None, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Select the variables that the code names but does not assign. What it assigns is state, and needs no edit."""
    nodes = list(ast.walk(tree)) if tree else []
    assigned = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    names = {node.id for node in nodes if isinstance(node, ast.Name)} - assigned
    return {name: variables[name] for name in sorted(names) if name in variables}


def _imports(tree: ast.AST, module: ModuleType) -> Iterator[str]:
    """Yield the names of the modules that the source may import."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = str(module.__package__).rsplit(".", node.level - 1)[:1] if node.level else []
            source = ".".join(filter(None, [*parents, node.module]))
            yield from (source, *(f"{source}.{alias.name}" for alias in node.names))


def _parse(code: ModuleType | FunctionType | type) -> ast.AST | None:
    """Parse its source, and drop the docstrings. Return None if it has no source. Bytecode would vary with Python."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(code)))
    except (OSError, TypeError, SyntaxError):
        return None
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda) and code.__name__ == "<lambda>":
            # Its lines hold a whole statement.
            return node
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    return tree
