"""The XML files of an FMU. Value references are those of instance.c.in: the time, inputs, then outputs. Local."""

from __future__ import annotations

from xml.etree.ElementTree import Element, SubElement, indent, tostring

from gala_mpi import __version__
from gala_mpi.export.controller import Controller, Port
from gala_mpi.signals import printable

TIME = "time"
FMI3_TYPES = {"Real": "Float64", "Integer": "Int32", "Boolean": "Boolean"}
# A master that steps plant and controller side by side applies each action one of its steps late. So the preferred
# step is a small part of the period.
STEPS_PER_PERIOD = 100


def model_description(controller: Controller, name: str, token: str, version: int) -> bytes:
    """modelDescription.xml of the FMU `name`. The controller's ports have their names."""
    root = Element("fmiModelDescription", fmiVersion=f"{version}.0", modelName=name)
    root.set("guid" if version == 2 else "instantiationToken", token)
    limits = f", with a rate limit: {controller.limits}" if controller.limits else ""
    root.set("description", f"A trained policy, sampled every {controller.period_s!r} s{limits}")
    root.set("generationTool", f"gala-mpi {__version__}")
    root.set("variableNamingConvention", "flat")
    if version == 2:
        root.set("numberOfEventIndicators", "0")
    _add_interfaces(root, name, version)
    ports = (*controller.inputs, *controller.outputs)
    definitions = SubElement(root, "UnitDefinitions")
    SubElement(SubElement(definitions, "Unit", name="s"), "BaseUnit", s="1")
    for unit in sorted({_unit(port) for port in ports} - {"", "s"}):
        SubElement(definitions, "Unit", name=unit)
    categories = SubElement(root, "LogCategories")
    for category in ("logStatusWarning", "logStatusError"):
        SubElement(categories, "Category", name=category)
    SubElement(root, "DefaultExperiment", startTime="0", stepSize=repr(controller.period_s / STEPS_PER_PERIOD))
    variables = SubElement(root, "ModelVariables")
    for reference, port in enumerate(ports, 1):
        _add_variable(variables, port, reference, version, is_output=reference > len(controller.inputs))
    # Last, so that in FMI 2 the index of each other variable is its value reference. There it is optional.
    if version == 3:
        SubElement(variables, "Float64", name=TIME, valueReference="0", causality="independent", unit="s")
    _add_structure(root, controller, version)
    return _as_bytes(root)


def build_description(name: str) -> bytes:
    """sources/buildDescription.xml of FMI 3."""
    root = Element("fmiBuildDescription", fmiVersion="3.0")
    files = SubElement(SubElement(root, "BuildConfiguration", modelIdentifier=name), "SourceFileSet", language="C99")
    SubElement(files, "SourceFile", name=f"{name}.c")
    return _as_bytes(root)


def _add_interfaces(root: Element, name: str, version: int) -> None:
    for kind in ("ModelExchange", "CoSimulation"):
        interface = SubElement(root, kind, modelIdentifier=name)
        interface.set("canGetAndSetFMUstate" if version == 2 else "canGetAndSetFMUState", "true")
        if kind == "CoSimulation":
            interface.set("canHandleVariableCommunicationStepSize", "true")
        if version == 2:
            interface.set("canNotUseMemoryManagementFunctions", "true")
            SubElement(SubElement(interface, "SourceFiles"), "File", name=f"{name}.c")


def _add_variable(variables: Element, port: Port, reference: int, version: int, *, is_output: bool) -> None:
    variable = SubElement(variables, "ScalarVariable" if version == 2 else FMI3_TYPES[port.kind], name=port.name)
    variable.set("valueReference", str(reference))
    variable.set("description", port.signal.label)
    variable.set("causality", "output" if is_output else "input")
    is_continuous = port.ramps if is_output else port.kind == "Real"
    variable.set("variability", "continuous" if is_continuous else "discrete")
    if is_output:
        variable.set("initial", "exact")
    typed = SubElement(variable, port.kind) if version == 2 else variable
    typed.set("start", "true" if port.kind == "Boolean" else repr(port.start))
    for attribute, bound in (("min", port.low), ("max", port.high)):
        if bound is not None:
            typed.set(attribute, repr(bound))
    if unit := _unit(port):
        typed.set("unit", unit)


def _add_structure(root: Element, controller: Controller, version: int) -> None:
    """Outputs do not depend on the measurements of the same instant, so a closed loop is no algebraic one."""
    structure = SubElement(root, "ModelStructure")
    outputs = SubElement(structure, "Outputs") if version == 2 else structure
    first_base = len(controller.measurements) + 1
    base_inputs = range(first_base, first_base + len(controller.base_inputs))
    tag, key = ("Unknown", "index") if version == 2 else ("Output", "valueReference")
    for reference, port in enumerate(controller.outputs, len(controller.inputs) + 1):
        # Only FMI 3 declares the time, on which a ramp depends.
        dependencies = [0, *base_inputs] if port.ramps and version == 3 else base_inputs
        SubElement(outputs, tag, {key: str(reference), "dependencies": " ".join(map(str, dependencies))})


def _unit(port: Port) -> str:
    """In FMI only real numbers have units."""
    return printable(port.signal.unit).strip() if port.kind == "Real" else ""


def _as_bytes(root: Element) -> bytes:
    indent(root)
    return b'<?xml version="1.0" encoding="UTF-8"?>\n' + tostring(root, "unicode").encode() + b"\n"
