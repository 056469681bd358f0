"""A virtual environment that holds only what pip would install for some extras, as links to the installed files."""

import csv
import os
import sysconfig
import tomllib
import venv
from collections import Counter
from functools import cache
from importlib import metadata
from pathlib import Path, PurePosixPath

from harness.launch import ROOT
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"]


def site_packages(prefix):
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))


@cache
def installed(*prefixes):
    """The distributions of these environments by name. An earlier environment wins."""
    found = metadata.distributions(path=[str(site_packages(prefix)) for prefix in reversed(prefixes)])
    return {canonicalize_name(distribution.name): distribution for distribution in found}


def closure(extras, distributions):
    """The names of all distributions that gala-mpi needs with these extras. Its own needs are read from the source."""
    done = set()
    waiting = [("gala-mpi", extra) for extra in ("", *extras)]
    while waiting:
        name, extra = entry = waiting.pop()
        if entry in done:
            continue
        done.add(entry)
        assert name in distributions, f"{name} is not installed: run `make setup`"
        if name == "gala-mpi":
            lines = EXTRAS[extra] if extra else PROJECT["dependencies"]
        else:
            lines = distributions[name].requires or ()
        for needed in map(Requirement, lines):
            if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                waiting += [(canonicalize_name(needed.name), one) for one in ("", *needed.extras)]
    return {name for name, _ in done}


@cache
def files_of(distribution):
    """Its files, relative to site-packages, without bytecode."""
    rows = csv.reader((distribution.read_text("RECORD") or "").splitlines())
    return [row[0] for row in rows if row and not row[0].endswith(".pyc")]


@cache
def folders_of(distribution):
    parents = {file.rpartition("/")[0] for file in files_of(distribution)}
    return parents | {str(folder) for parent in parents for folder in PurePosixPath(parent).parents}


def install(prefix, extras, sources):
    """Make the environment `prefix` from the environments `sources`, and return its Python."""
    venv.create(prefix, symlinks=True)
    distributions = installed(*sources)
    owners = Counter(folder for distribution in distributions.values() for folder in folders_of(distribution))
    for name in closure(extras, distributions):
        distribution = distributions[name]
        for path in {_own_part(file, owners) for file in files_of(distribution)}:
            link = Path(os.path.normpath(site_packages(prefix) / path))
            if link.is_relative_to(prefix) and not link.is_symlink():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(os.path.normpath(distribution.locate_file(path)))
    return prefix / "bin" / "python"


def _own_part(file, owners):
    """The highest folder of a file in site-packages that no other distribution shares, or else the file itself."""
    parts = file.split("/")
    folders = ("/".join(parts[:depth]) for depth in range(1, len(parts)) if parts[0] != "..")
    return next((folder for folder in folders if owners[folder] == 1), file)
