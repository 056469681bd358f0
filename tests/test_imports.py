"""Imports run one way, package by package and module by module, and importing the package has no side effect."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import gala_mpi

PACKAGE = Path(__file__).resolve().parent.parent / "gala_mpi"
# The ground: modules beside the packages, which all packages may import.
GROUND = {
    "_native",
    "episode_means",
    "errors",
    "exit_codes",
    "files",
    "formats",
    "output",
    "poller",
    "self_check",
    "signals",
    "stopwatch",
    "text_files",
    "units",
    "user_code",
    "warning_log",
}
TOP = {"__main__"}
# What each package may import, beside the ground and itself; a module stands for itself alone.
BELOW = {
    "config": set(),
    "mpi": {"config"},
    "gossip": {"config", "mpi"},
    "storage": {"config", "mpi"},
    "envs": {"config", "mpi.collective", "mpi.waiting"},
    "learning": {"config", "envs", "gossip.parameters"},
    "datasets": {"config", "storage", "envs"},
    "machine": {"config", "mpi", "gossip"},
    "tools": {"config", "mpi", "gossip", "storage", "machine"},
    "inference": {"config", "gossip.moments", "storage", "envs", "datasets", "learning"},
    "train": {"config", "mpi", "gossip", "storage", "envs", "datasets", "learning", "machine", "inference"},
    "legacy": {"config"},
}
BELOW["commands"] = set(BELOW)
# It holds pieces of several layers, each of which imports its own.
SHARED = {"legacy"}
# Sub-packages from the lowest up; None stands for the modules beside them.
LAYERS = {
    "gossip": ["topology", "transport", "membership", "cuda", None],
    "learning": ["policies", "rollout", "algorithms"],
    "train": [
        "settings",
        "auto",
        "coordination",
        "checkpoints",
        "records",
        "callbacks",
        "control",
        "evaluation",
        "assembly",
        None,
    ],
}
# Modules beside sub-packages that lie below all of them.
LOWEST = {"train.process_state", "train.rank", "train.result", "train.signals"}
# Modules and sub-packages that count as part of another layer.
BESIDE = {"learning.pixels": "rollout", **{f"gossip.{name}": "cuda" for name in ("flat", "given", "traffic")}}
BESIDE |= {f"gossip.{name}": "membership" for name in ("buffers", "moments", "parameters")}
# Packages that offer the names of one of their modules.
OFFERED = {"config": "config.sections", "gossip.topology": "gossip.topology.topology"}
# The doctor's examination asks the library for its version and its thread level; the benchmark times MPI's all-reduce.
MAY_IMPORT_MPI = {"mpi.window", "gossip.exchange", "commands.job", "mpi.openmpi"}
MAY_IMPORT_MPI |= {"tools.doctor.examination", "tools.bench.exchange_cost"}
# Gymnasium copies what environments are made with: a communicator too.
MAY_IMPORT_MPI |= {"train.solver_ranks", "envs.solvers.solver_launch", "envs.solvers.solver_pool"}


@cache
def runtime_imports(module: str) -> set[str]:
    """Names of all modules that a module imports when it runs, type checking left out."""
    found = set()
    tree = ast.parse((PACKAGE / f"{module.replace('.', '/')}.py").read_text("utf-8"))
    skipped = {
        id(child)
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for child in ast.walk(node)
    }
    for node in ast.walk(tree):
        if id(node) in skipped:
            continue
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module} | {f"{node.module}.{alias.name}" for alias in node.names}
    return found


@cache
def all_modules() -> list[str]:
    """Every module by its name below the package."""
    paths = (path.relative_to(PACKAGE).with_suffix("") for path in PACKAGE.rglob("*.py"))
    return [".".join(path.parts) for path in paths if path.name != "__init__"]


def own_imports(module: str) -> set[str]:
    """The modules of this package among them."""
    names = {name.removeprefix("gala_mpi.") for name in runtime_imports(module)}
    return {OFFERED.get(name, name) for name in names} & {*all_modules(), "_native"}


def package_of(module: str) -> str:
    return module.partition(".")[0]


def test_every_module_has_its_place() -> None:
    places = {package_of(module) for module in all_modules()} | {"_native"}
    assert places == GROUND | TOP | BELOW.keys()


def test_packages_import_only_from_those_below() -> None:
    for module in set(all_modules()) - TOP:
        package = package_of(module)
        for name in own_imports(module):
            allowed = {package_of(name), name} & (GROUND | SHARED | BELOW.get(package, set()) | {package} - GROUND)
            assert allowed, f"{module} imports {name}"


def test_sub_packages_import_only_from_those_below():
    def height(module):
        package, *folders, _ = module.split(".")
        layer = BESIDE.get(".".join(module.split(".")[:2]), folders[0] if folders else None)
        return -1 if module in LOWEST else LAYERS[package].index(layer)

    for module in all_modules():
        for name in own_imports(module):
            if package_of(name) == package_of(module) in LAYERS:
                assert height(name) <= height(module), f"{module} imports {name}"


def test_nothing_outside_the_algorithms_imports_one_or_their_off_policy_base() -> None:
    inside = "learning.algorithms."
    for module in all_modules():
        paths = [name.removeprefix(inside) for name in own_imports(module) if name.startswith(inside)]
        packages = {package_of(path) for path in paths if "." in path}
        assert module.startswith(inside) or not packages, f"{module} imports {packages}"
        assert not module.startswith(f"{inside}off_policy") or "sac" not in packages, module


def test_no_module_imports_itself_by_way_of_others() -> None:
    modules: Iterator[str] = TopologicalSorter({module: own_imports(module) for module in all_modules()}).static_order()
    assert len(list(modules)) == len(all_modules()) + 1  # with _native


@pytest.mark.extended
def test_gossip_knows_nothing_of_reinforcement_learning() -> None:
    """`exchange`, which starts MPI as it is imported, is left to the rule above."""
    modules = [module for module in all_modules() if package_of(module) == "gossip" and module != "gossip.exchange"]
    without = "import sys; sys.modules.update(dict.fromkeys(['gymnasium', 'ale_py', 'h5py', 'gala_mpi.learning']))\n"
    lines = without + "\n".join(f"import gala_mpi.{module}" for module in modules)
    done = subprocess.run([sys.executable, "-c", lines], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_only_these_modules_import_mpi() -> None:
    users = {module for module in all_modules() if "mpi4py.MPI" in runtime_imports(module)}
    assert users == MAY_IMPORT_MPI


def test_what_is_imported_from_the_package_is_there() -> None:
    """The package's own __getattr__ hides a wrong name from the type checker."""
    names = {package_of(module) for module in all_modules()} | {"_native", *gala_mpi.__all__}
    root = PACKAGE.parent
    paths = [
        path
        for folder in ("gala_mpi", "tests", "benchmarks", "analysis", "examples")
        for path in (root / folder).rglob("*.py")
    ]
    assert len(paths) > 60
    for path in paths:
        text = path.read_text("utf-8")
        for node in ast.walk(ast.parse(text)) if "from gala_mpi import" in text else ():
            if isinstance(node, ast.ImportFrom) and node.module == "gala_mpi":
                assert {alias.name for alias in node.names} <= names, path


def test_an_editable_install_adds_no_foreign_folder_to_the_package():
    """Scripts beside the clone would be importable as modules of ours."""
    assert {Path(folder).name for folder in gala_mpi.__path__} == {"gala_mpi"}


def test_importing_the_package_starts_nothing() -> None:
    code = (
        "import sys, threading, random\n"
        "before = random.getstate()\n"
        "import gala_mpi\n"
        "assert not {'mpi4py', 'torch', 'numpy.random'} & set(sys.modules), sorted(sys.modules)\n"
        "assert threading.active_count() == 1 and random.getstate() == before\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=240)


def test_a_topology_needs_neither_torch_nor_mpi() -> None:
    code = (
        "import sys, gala_mpi\n"
        "assert gala_mpi.make_topology('ring', 4).size == 4 and gala_mpi.Topology and gala_mpi.ConfigError\n"
        "assert not {'mpi4py', 'torch'} & set(sys.modules), sorted(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=240)
