"""The one C file of an FMU. Local."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from gala_mpi.export.c_source import array_definition, filled
from gala_mpi.export.controller import Controller
from gala_mpi.export.destination import MARK

HEADERS = Path(__file__).with_name("headers")
LOGGERS = {2: "fmi2CallbackLogger", 3: "fmi3LogMessageCallback"}
FUNCTION_TYPE = re.compile(r"typedef (fmi\d\w+) +(fmi\d\w+)TYPE *\((.*?)\);", re.DOTALL)
# Functions that have nothing to do, since there are no continuous states and no messages to switch off.
IDLE = re.compile(r"SetDebugLogging|Enter(Event|ContinuousTime)Mode|ContinuousState|2GetDerivatives|GetEventIndicators")
# FMI 2.0.5, 4.2.3: a status that is not available is discarded, which is no error.
STATUS_QUERY = re.compile(r"fmi2Get\w*Status")
# The argument of a getter or setter that counts its variables.
COUNT = re.compile(r"\b(nvr|nValueReferences)\b")
# Of a name in a message, whose buffer is fixed.
LONGEST_NAME = 100


def fmu_source(controller: Controller, name: str, token: str, version: int) -> str:
    """The source of the FMU `name`. The controller's ports have their names."""
    real_inputs = (*controller.measurements, *controller.base_inputs)
    messages = [f"the input {port.name[:LONGEST_NAME]}" for port in real_inputs]
    if version == 2:
        # Its logger takes a format of printf, in which # begins a reference to a variable.
        messages = [text.replace("%", "%%").replace("#", "##") for text in messages]
    fields = controller.fields | {"token": token, "input_names": ",\n    ".join(map(_literal, messages))}
    functions = filled(f"fmi{version}.c", fields)
    parts = [
        f"/* {MARK} C99. For a shared library, define FMI{version}_OVERRIDE_FUNCTION_PREFIX. */",
        # FMI 2 wants the prefix in the source. FMI 3 lets the importer define it.
        f"#ifndef FMI2_FUNCTION_PREFIX\n#define FMI2_FUNCTION_PREFIX {name}_\n#endif" if version == 2 else "",
        f'#include "fmi{version}Functions.h"\n',
        controller.source,
        f"typedef {LOGGERS[version]} Logger;",
        array_definition("first_outputs", np.array([port.start for port in controller.outputs], float)),
        array_definition("is_integer_output", np.array([port.kind == "Integer" for port in controller.outputs], int)),
        filled("instance.c", fields) + functions,
        "/* The standard wants all of its functions to be there. */",
        *_other_functions(functions, version),
    ]
    return "\n".join(parts)


def _literal(text: str) -> str:
    """A string of C in UTF-8. A question mark could begin a trigraph."""
    plain = set(range(32, 127)) - set(b'"\\?')
    return '"' + "".join(chr(byte) if byte in plain else f"\\{byte:03o}" for byte in text.encode()) + '"'


def _other_functions(written: str, version: int) -> Iterator[str]:
    """A definition of each function of the standard that `written` lacks."""
    header = (HEADERS / f"fmi{version}FunctionTypes.h").read_text("utf-8")
    for result, function, listed in FUNCTION_TYPE.findall(header):
        if re.search(rf"\b{function}\b", written):
            continue
        parameters = [" ".join(parameter.split()) for parameter in listed.split(",")]
        names = [re.findall(r"\w+", parameter)[-1] for parameter in parameters]
        answer = f'fail({names[0]}, "this FMU does not support {function}")'
        if result == "fmi3Instance":
            answer = "NULL"
        elif IDLE.search(function):
            answer = "STATUS_OK"
        elif STATUS_QUERY.fullmatch(function):
            answer = "fmi2Discard"
        elif count := COUNT.search(listed):
            # Importers may ask for no variables of each type.
            answer = f"{count[0]} ? {answer} : STATUS_OK"
        unused = ", ".join(f"(void){name}" for name in names)
        yield f"{result} {function}({', '.join(parameters)})\n{{\n    {unused};\n    return {answer};\n}}\n"
