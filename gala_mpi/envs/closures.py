"""Copies of closures that keep state in `nonlocal` variables, for which `deepcopy` gives the function itself. Local."""

from __future__ import annotations

import contextlib
import copy
import dis
from types import CellType, CodeType, FunctionType
from typing import Any


def copy_with_state(original: Any) -> Any:
    """A deep copy; of a function only if it assigns to a variable of its closure. Raises what `deepcopy` raises.

    Any other function may hold a list that its author reads later, or a large model, and so stays as it is.
    """
    if is_stateful_closure(original):
        return _copy_function(original, {})
    return copy.deepcopy(original)


def is_stateful_closure(value: object) -> bool:
    """Whether it is a function that assigns to a variable of its closure, itself or through another in that closure."""
    return isinstance(value, FunctionType) and _has_state(value, set())


def closure_of(function: FunctionType) -> dict[str, Any]:
    """The variables of its closure that have a value."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):
            found[name] = cell.cell_contents
    return found


def _has_state(function: FunctionType, seen: set[FunctionType]) -> bool:
    seen.add(function)
    if _assigned(function.__code__):
        return True
    helpers = [value for value in closure_of(function).values() if isinstance(value, FunctionType)]
    return any(helper not in seen and _has_state(helper, seen) for helper in helpers)


def _assigned(code: CodeType) -> set[str]:
    """The free variables to which the code, or a function within it, assigns."""
    names = {one.argval for one in dis.get_instructions(code) if one.opname == "STORE_DEREF"}
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            names |= _assigned(inner)
    return names.intersection(code.co_freevars)


def _copy_function(function: FunctionType, memo: dict[int, Any]) -> FunctionType:
    """Functions that share a variable, such as a controller and its `reset`, share its copy."""
    old_cells = function.__closure__ or ()
    unfilled = [cell for cell in old_cells if id(cell) not in memo]
    memo.update({id(cell): CellType() for cell in unfilled})
    cells = tuple(memo[id(cell)] for cell in old_cells)
    made = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__, cells)
    made.__kwdefaults__ = function.__kwdefaults__
    memo[id(function)] = made
    for cell in unfilled:
        # A cell may be empty.
        with contextlib.suppress(ValueError):
            memo[id(cell)].cell_contents = _copy_value(cell.cell_contents, memo)
    vars(made).update({name: _copy_value(value, memo) for name, value in vars(function).items()})
    return made


def _copy_value(value: Any, memo: dict[int, Any]) -> Any:
    if id(value) in memo:
        return memo[id(value)]
    if isinstance(value, FunctionType) and value.__closure__:
        return _copy_function(value, memo)
    try:
        return copy.deepcopy(value, memo)
    except Exception:
        # A module, a library or an open file is shared. `Controllers` notices if actions depend on that.
        return value
