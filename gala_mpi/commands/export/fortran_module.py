"""The part of the exported Fortran module that takes arrays of several axes. Local.

The C function wants the last index to vary fastest, and in Fortran the first one does. Its plain interface takes any
array, or an element that stands for the start of one, in the order of its memory. A generic interface could not, so the
one that reorders arrays with the axes of their space has a name of its own.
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
}
# Of an array in Fortran 2003.
MOST_AXES = 7


def order_matters(shape: tuple[int, ...]) -> bool:
    """Whether C and Fortran lay out an array of this shape differently."""
    return sum(length > 1 for length in shape) > 1


def order_notes(prefix: str, observations: Observations, actions: Actions) -> list[str]:
    """The lines in which `export` tells the order of arrays; none for spaces in which it does not matter."""
    whole = observations.shape, actions.space.shape or ()
    parts = [box.shape for box in observations.boxes.values()]
    if not any(map(order_matters, (*whole, *parts))):
        return []
    notes = [f"{prefix}_act takes arrays in C's order, in which the last index of the space varies fastest"]
    for shape in dict.fromkeys(filter(order_matters, whole)):
        remedy = f"pass an array with the indices of the shape {shape} to {prefix}_act_shaped"
        notes.append(f"warning: in Fortran, {remedy}; {prefix}_act would transpose it")
    return notes


def module_fields(prefix: str, shapes: Shapes, shaped_template: str) -> dict[str, str]:
    """The fields of policy.f90.in, for the C function's arguments with these shapes."""
    declarations = [f"{TYPES[name]} :: {name}({math.prod(shape)})" for name, shape in shapes.items()]
    fields = {"declarations": "\n      ".join(declarations), "shaped": ""}
    if not any(map(order_matters, shapes.values())):
        return fields
    names = [name for name, shape in shapes.items() if 1 < len(shape) <= MOST_AXES]
    functions = {f"with_{'_'.join(chosen)}": chosen for count in (1, 2) for chosen in combinations(names, count)}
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
