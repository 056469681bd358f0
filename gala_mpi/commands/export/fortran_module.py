"""The part of the exported Fortran module that takes arrays of several axes. Local.

The C function wants the last index to vary fastest, and in Fortran the first one does. Its plain interface accepts any
array of enough elements. So where the order matters the interface becomes generic, and Fortran chooses by an array's
number of axes: a flat array goes straight to C, one with the space's axes is reordered, and any other does not compile.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import combinations
from string import Template

Shapes = Mapping[str, tuple[int, ...]]

TYPES = {
    "observation": "real(c_double), intent(in)",
    "action": "real(c_double), intent(inout)",
    "state": "real(c_float), intent(inout)",
    "mask": "integer(c_int), intent(in)",
}
# Of an array in Fortran 2003.
MOST_AXES = 7


def order_matters(shape: tuple[int, ...]) -> bool:
    """Whether C and Fortran lay out an array of this shape differently."""
    return sum(length > 1 for length in shape) > 1


def module_fields(prefix: str, shapes: Shapes, shaped_template: str) -> dict[str, str]:
    """The fields of policy.f90.in, for the C function's arguments with these shapes."""
    declarations = [f"{TYPES[name]} :: {name}({math.prod(shape)})" for name, shape in shapes.items()]
    fields = {"declarations": "\n      ".join(declarations), "generic": "", "members": "", "shaped": ""}
    if not any(map(order_matters, shapes.values())):
        return fields
    fields["generic"] = f" {prefix}_act"
    names = [name for name, shape in shapes.items() if 1 < len(shape) <= MOST_AXES]
    functions = {f"with_{'_'.join(chosen)}": chosen for count in (1, 2) for chosen in combinations(names, count)}
    # A program may already pass the transpose of a square array, and would silently get other actions.
    ambiguous = {name for name, shape in shapes.items() if order_matters(shape) and shape == shape[::-1]}
    if members := [function for function, chosen in functions.items() if ambiguous.isdisjoint(chosen)]:
        fields["members"] = f"\n    module procedure {', '.join(members)}"
    if functions:
        fields["shaped"] = Template(shaped_template).substitute(
            prefix=prefix,
            shapes=", ".join(f"{name}{shapes[name]}" for name in names),
            functions=", ".join(functions),
            definitions="".join(_function(name, prefix, shapes, chosen) for name, chosen in functions.items()),
        )
    return fields


def _function(function: str, prefix: str, shapes: Shapes, shaped: tuple[str, ...]) -> str:
    """A function that takes the `shaped` arguments with the axes of their spaces, and the others flat."""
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
    if "observation" in shaped:
        lines.append("flat_observation(observation_places) = reshape(observation, [size(observation)])")
    passed = ", ".join(f"flat_{name}" if name in shaped else name for name in shapes)
    lines.append(f"failed = {prefix}_act({passed})")
    if "action" in shaped:
        lines.append("if (failed == 0) action = reshape(flat_action(action_places), shape(action))")
    body = "\n".join(f"    {line}".rstrip() for line in lines)
    # Without `recursive`, compilers make large local arrays static, and the call would not be reentrant.
    head = f"recursive integer(c_int) function {function}({', '.join(shapes)}) result(failed)"
    return f"\n  {head}\n{body}\n  end function\n"
