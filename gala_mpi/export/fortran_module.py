"""The part of the exported Fortran module that takes arrays of several axes.

The C function wants the last index to vary fastest, and in Fortran the first one does. Where that matters, the module's
call is generic: it reorders an array that has the axes of its space, and passes a flat one on as it is.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import combinations
from string import Template

from gala_mpi.envs.spaces import Actions, Observations

Shapes = Mapping[str, tuple[int, ...]]

TYPES = {
    "observation": "real(c_double), intent(in)",
    "action": "real(c_double), intent(inout)",
    "state": "real(c_float), intent(inout)",
    "mask": "integer(c_int), intent(in)",
    "base_action": "real(c_double), intent(in)",
}
# Of an array in Fortran 2003.
MOST_AXES = 7


def order_matters(shape: tuple[int, ...]) -> bool:
    """Return whether C and Fortran lay out an array of this shape differently."""
    return sum(length > 1 for length in shape) > 1


def order_notes(prefix: str, observations: Observations, actions: Actions) -> list[str]:
    """Tell the user the order of arrays, unless it does not matter for these spaces."""
    whole = observations.shape, actions.space.shape or ()
    parts = [box.shape for box in observations.boxes.values()]
    if not any(map(order_matters, (*whole, *parts))):
        return []
    return [f"{prefix}_act takes flat arrays in C's order, in which the last index of the space varies fastest"]


def module_fields(prefix: str, shapes: Shapes, shaped_template: str) -> dict[str, str]:
    """Return the fields of policy.f90.in, for the C function's arguments with these shapes."""
    declarations = [f"{TYPES[name]} :: {name}({math.prod(shape)})" for name, shape in shapes.items()]
    fields = {"declarations": "\n      ".join(declarations), "shaped": "", "flat_act": f"{prefix}_act"}
    if not any(map(order_matters, shapes.values())):
        return fields
    names = [name for name, shape in shapes.items() if 1 < len(shape) <= MOST_AXES]
    choices = [subset for count in range(len(names)) for subset in combinations(names, count + 1)]
    functions = {f"with_{'_'.join(subset)}": subset for subset in choices}
    if functions:
        fields["flat_act"] = f"{prefix}_act_flat"
        fields["shaped"] = Template(shaped_template).substitute(
            prefix=prefix,
            shapes=", ".join(f"{name}{shapes[name]}" for name in names),
            functions=", &\n      ".join(functions),
            definitions="".join(_function(name, prefix, shapes, subset) for name, subset in functions.items()),
        )
    return fields


def _function(function: str, prefix: str, shapes: Shapes, shaped: tuple[str, ...]) -> str:
    """Write a function that takes the `shaped` arguments with the axes of their spaces, and the others flat."""
    lines = []
    for name, shape in shapes.items():
        axes = ", ".join(":" * len(shape)) if name in shaped else math.prod(shape)
        lines.append(f"{TYPES[name]} :: {name}({axes})")
    for name in shaped:
        size = math.prod(shapes[name])
        lines += [f"real(c_double) :: flat_{name}({size})", f"integer :: {name}_places({size})"]
    lines += ["", "failed = 1"]
    for name in shaped:
        lines.append(f'if (.not. locate("{name}", shape({name}), {list(shapes[name])}, {name}_places)) return')
    for name in shaped:
        if name != "action":
            lines.append(f"flat_{name}({name}_places) = reshape({name}, [size({name})])")
    passed = ", ".join(f"flat_{name}" if name in shaped else name for name in shapes)
    lines.append(f"failed = {prefix}_act_flat( &\n      {passed})")
    if "action" in shaped:
        lines.append("if (failed == 0) action = reshape(flat_action(action_places), shape(action))")
    body = "\n".join(f"    {line}".rstrip() for line in lines)
    # Without `recursive`, compilers make large local arrays static, and the call would not be reentrant.
    head = f"recursive integer(c_int) function {function}( &\n      {', '.join(shapes)}) result(failed)"
    return f"\n  {head}\n{body}\n  end function\n"
