"""The public surface only grows: all that `surface.json` lists is still there.

`python tests/releases/test_surface.py` adds what is new to that file. It never removes anything.
"""

import contextlib
import dataclasses
import importlib
import inspect
import io
import json
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

PROMISED = Path(__file__).with_name("surface.json")
REQUIRED = "required arguments of "
# Beside `gala_mpi.__all__`: the import paths that the documentation or a release has shown.
PATHS = {
    "gala_mpi.config": "ConfigError EnvironmentConfig ExchangeConfig LearnerConfig PolicyConfig RecordConfig RunConfig",
    "gala_mpi.errors": "ConfigError",
    "gala_mpi.gossip": "Gossip DivergedError ExchangeCounters",
    "gala_mpi.gossip.consensus": "DivergedError",
    "gala_mpi.gossip.gossip": "Gossip",
    "gala_mpi.gossip.node_gossip": "NodeGossip",
    "gala_mpi.gossip.topology": "Topology make_topology make_changing_topology",
    "gala_mpi.mpi.collective": "DisagreementError",
    "gala_mpi.mpi.room": "NoRoomError",
    "gala_mpi.topology": "Topology make_topology",
    "gala_analysis.runs": "Run read_run",
}


def flags(help_text):
    """The options that a help text lists, and their choices; not those that it only mentions."""
    for head in re.findall(r"^  (-\S+(?: \S+)*)", help_text, re.M):
        names = re.findall(r"--[\w-]+", head)
        yield from names
        for choices in re.findall(r"\{(.*?)\}", head):
            yield from (f"{name}={choice}" for name in names for choice in choices.split(","))


def commands():
    from gala_analysis.__main__ import COMMANDS
    from gala_mpi.commands import cli

    for name in cli.COMMANDS:
        # The flags of report are those of the analysis.
        yield f"gala-mpi {name}", [] if name == "report" else flags(cli.help_text(name, ["--help-all"]))
    for name in COMMANDS:
        with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
            importlib.import_module(f"gala_analysis.{name.replace('-', '_')}").main(["--help"])
        yield f"gala-mpi-analysis {name}", flags(text.getvalue())


def signature(name, function):
    found, required = [], []
    for place, one in enumerate(inspect.signature(function).parameters.values()):
        if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD):
            found.append(f"{place}:{one.name}")
        if one.kind != one.POSITIONAL_ONLY:
            found.append(one.name)
        if isinstance(one.default, str | int | float | None):
            found.append(f"{one.name}={one.default!r}")
        if one.default is one.empty and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL):
            required.append(one.name)
    return {f"arguments of {name}": found, REQUIRED + name: required}


def described(name, value):
    if inspect.isfunction(value):
        yield from signature(name, value).items()
    elif inspect.isclass(value) and issubclass(value, Exception):
        yield f"bases of {name}", [base.__name__ for base in value.__mro__]
    elif inspect.isclass(value):
        members = [one for one in dir(value) if one[0] != "_" or one in ("__init__", "__enter__", "__exit__")]
        fields = [one.name for one in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
        yield f"members of {name}", members + fields
        for member in members:
            yield from described(f"{name}.{member}", getattr(value, member))


def library():
    import gala_mpi

    for module, names in {**PATHS, "gala_mpi": " ".join(gala_mpi.__all__)}.items():
        found = {}
        for name in names.split():
            with contextlib.suppress(ImportError, AttributeError):
                found[name] = pkgutil.resolve_name(f"{module}:{name}")
        yield f"names in {module}", found
        for name, value in found.items():
            yield from described(name, value)


def surface():
    """Of the installed package, and of the checkout that is the current directory."""
    import mpi4py

    mpi4py.rc.initialize = False
    from gala_mpi import exit_codes
    from gala_mpi.config.files import preset_names
    from gala_mpi.gossip.topology import TOPOLOGIES
    from gala_mpi.storage.schema import TABLES

    jobs = [path for path in Path("jobs").iterdir() if path.is_file()]
    code = "".join(re.sub(r"(?m)^\s*#.*", "", path.read_text("utf-8")) for path in jobs)
    found = {
        **dict(commands()),
        **dict(library()),
        **{f"columns of {table.name}": [f"{one.name}:{one.type}" for one in table.columns] for table in TABLES},
        "exit codes": [f"{name}={value}" for name, value in vars(exit_codes).items() if name.startswith("EXIT_")],
        "presets": preset_names(),
        "topologies": TOPOLOGIES,
        "scripts": map(str, [*jobs, *Path("analysis").glob("*.py")]),
        "variables of the job scripts": re.findall(r"\$\{?(GALA_MPI_\w+)", code),
    }
    return {name: sorted(set(items)) for name, items in found.items()}


def breaks(promised, now):
    found = [f"{name} is gone" for name in promised.keys() - now.keys()]
    for name in promised.keys() & now.keys():
        before, after = set(promised[name]), set(now[name])
        found += [f"{name}: {item}" for item in (after - before if name.startswith(REQUIRED) else before - after)]
    return sorted(found)


def test_nothing_public_is_removed():
    from conftest import forks

    # In a process of its own, as it imports mpi4py.MPI.
    command = [*forks(sys.executable).command, __file__, "--print"]
    done = subprocess.run(command, cwd=PROMISED.parents[2], capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    assert breaks(json.loads(PROMISED.read_text("utf-8")), json.loads(done.stdout)) == []


def test_additions_pass_and_removals_fail():
    promised = signature("f", lambda a, b=1: None)
    assert not breaks(promised, signature("f", lambda a=0, b=1, c=2: None) | {"more": []})
    assert breaks(promised, {})
    for changed in (lambda a: 0, lambda a, b=2: 0, lambda a, c=0, b=1: 0, lambda a, *, b=1: 0, lambda a, b=1, *, c: 0):
        assert breaks(promised, signature("f", changed))


def test_a_field_in_the_middle_of_a_dataclass_fails_unless_it_is_keyword_only():
    def made(*fields):
        return dict(described("Section", dataclasses.make_dataclass("Section", fields)))

    first, last = ("first", int, 1), ("last", int, 2)
    assert breaks(made(first, last), made(first, ("new", int, 0), last))
    assert not breaks(made(first, last), made(first, ("new", int, dataclasses.field(default=0, kw_only=True)), last))


def test_the_order_of_every_section_is_promised():
    from gala_mpi.config import TrainConfig, settings

    promised = json.loads(PROMISED.read_text("utf-8"))
    for section in settings.nested(TrainConfig).values():
        assert f"1:{dataclasses.fields(section)[0].name}" in promised[f"arguments of {section.__name__}.__init__"]
    assert "8:learning_rate_decay" in promised["arguments of LearnerConfig.__init__"]


def record():
    promised = json.loads(PROMISED.read_text("utf-8"))
    for name, items in surface().items():
        before = set(promised.get(name, items))
        promised[name] = sorted(before & set(items) if name.startswith(REQUIRED) else before | set(items))
    lines = [f"{json.dumps(name)}: {json.dumps(items)}" for name, items in sorted(promised.items())]
    PROMISED.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


if __name__ == "__main__":
    print(json.dumps(surface())) if "--print" in sys.argv else record()
