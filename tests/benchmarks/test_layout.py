"""Benchmarks import nothing from tests/, and what they import from the package exists."""

import ast
import re

from conftest import ROOT


def test_imports_of_benchmarks():
    scripts = list(ROOT.glob("benchmarks/**/*.py"))
    of_tests = {"tests", *(path.stem for path in ROOT.glob("tests/**/*.py"))} - {path.stem for path in scripts}
    assert "conftest" in of_tests and scripts
    for script in scripts:
        for node in ast.walk(ast.parse(script.read_text("utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                for alias in node.names:
                    module = getattr(node, "module", alias.name)
                    assert module.partition(".")[0] not in of_tests, f"{script} imports {module}"
                    if module.startswith("gala_mpi.") and module != alias.name:
                        assert offers(module, alias.name), f"{script}: {module} has no {alias.name}"


def offers(module, name):
    """By its text: to import it might start MPI."""
    path = ROOT.joinpath(*module.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return (path / f"{name}.py").exists() or re.search(rf"\b{name}\b", source.read_text("utf-8"))
