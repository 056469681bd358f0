"""Builds FMUs from tank.c, and task files for them."""

import functools
import subprocess
import tempfile
import zipfile
from pathlib import Path

import fmpy
from fmpy import fmi2, fmi3

INPUT = 'causality="input"'
PARAMETER = 'causality="parameter" variability="fixed"'
DISCRETE = 'variability="discrete"'
# In the order of their value references: the name, the type, and the attributes of the variable and of its type.
VARIABLES = [
    ("time", "Real", 'causality="independent"', ""),
    ("level", "Real", 'causality="output"', 'declaredType="Height"'),
    ("der(level)", "Real", "", 'derivative="STATE"'),
    ("inflow", "Real", f'{INPUT} description="From the&#10;pump"', 'start="0" unit="m/s" min="-100" max="100"'),
    ("lag", "Real", PARAMETER, 'start="1" unit="s"'),
    ("tank.level_start", "Real", PARAMETER, 'start="1"'),
    ("ignored", "Real", PARAMETER, 'start="0"'),
    ("brim", "Real", PARAMETER, 'start="1e9"'),
    ("pulse time", "Real", PARAMETER, 'start="1e9"'),
    ("gear", "Integer", f"{INPUT} {DISCRETE}", 'start="1"'),
    ("shut", "Boolean", f"{INPUT} {DISCRETE}", 'start="false"'),
    ("made", "Integer", DISCRETE, ""),
    ("alive", "Integer", DISCRETE, ""),
    ("letters", "Integer", DISCRETE, ""),
    ("label", "String", PARAMETER, 'start=""'),
]
KEYS = {
    "period": "0.5",
    "duration": "2",
    "observe": '["level"]',
    "reward": '"-abs(level - 2)"',
    "failure_reward": "-99",
    "actions": "{ inflow = [-100, 100] }",
}


@functools.cache
def library(source="tank.c", *options):
    """The bytes of the shared library. FMPy wants every function of the standard, so weak ones fill the gaps."""
    classes = (fmi2.FMU2Slave, fmi2.FMU2Model, fmi3.FMU3Slave, fmi3.FMU3Model)
    names = {name for one in classes for name in dir(one) if name.startswith("fmi")}
    stubs = "".join(f'int {name}(void) __attribute__((weak, alias("absent")));\n' for name in names)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "stubs.c").write_text(f"static int absent(void) {{ return 4; }}\n{stubs}")
        headers = Path(fmpy.__file__).with_name("c-code")
        sources = [Path(__file__).with_name(source), "stubs.c", *options]
        subprocess.run(["cc", "-shared", "-fPIC", "-I", headers, *sources, "-o", "tank.so"], cwd=folder, check=True)
        return Path(folder, "tank.so").read_bytes()


def description(version, flags, token):
    interfaces = f'<ModelExchange modelIdentifier="tank"/><CoSimulation modelIdentifier="tank" {flags}/>'
    variables = ""
    for reference, (name, kind, outer, inner) in enumerate(VARIABLES):
        head = f'name="{name}" valueReference="{reference}" {outer}'
        if version == 2:
            variables += f"<ScalarVariable {head}><{kind} {inner.replace('STATE', '2')}/></ScalarVariable>"
        else:
            kind = {"Real": "Float64", "Integer": "Int32"}.get(kind, kind)
            variables += f"<{kind} {head} {inner.replace('STATE', '1')}/>"
    if version == 2:
        head = f'fmiVersion="2.0" guid="{token}" numberOfEventIndicators="1"'
        types = '<SimpleType name="Height"><Real unit="m"/></SimpleType>'
        structure = '<Derivatives><Unknown index="3"/></Derivatives>'
    else:
        head = f'fmiVersion="3.0" instantiationToken="{token}"'
        types = '<Float64Type name="Height" unit="m"/>'
        structure = '<ContinuousStateDerivative valueReference="2"/><EventIndicator valueReference="1"/>'
        variables += f'<Float64 name="spouts" valueReference="14" {INPUT} start="0"><Dimension start="2"/></Float64>'
    return (
        f'<fmiModelDescription modelName="Tank" {head}>{interfaces}<TypeDefinitions>{types}</TypeDefinitions>'
        f'<DefaultExperiment startTime="10" stopTime="30"/><ModelVariables>{variables}</ModelVariables>'
        f"<ModelStructure>{structure}</ModelStructure></fmiModelDescription>"
    )


def write_fmu(path, version=2, flags="", token="tank", platform=None, binary=None):
    platform = platform or (fmpy.platform if version == 2 else fmpy.platform_tuple)
    with zipfile.ZipFile(path, "w") as archive:
        # With a fixed date, the same FMU has the same bytes.
        archive.writestr(zipfile.ZipInfo("modelDescription.xml"), description(version, flags, token))
        archive.writestr(zipfile.ZipInfo(f"binaries/{platform}/tank.so"), binary or library())


def write_task(folder, section="", **keys):
    """A task file of KEYS for tank.fmu, with other TOML values by keyword, and more lines in [fmu]."""
    lines = "".join(f"{key} = {value}\n" for key, value in (KEYS | keys).items())
    (folder / "task.toml").write_text(f'{lines}[fmu]\nfile = "tank.fmu"\n{section}\n')
    return folder / "task.toml"
