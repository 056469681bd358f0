"""Images: what they are built from is there, and the commands of an image run as if they were installed."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
import wheels
from conftest import ROOT, Once

CONTAINERS = ROOT / "containers"
DEFINITION = (CONTAINERS / "gala-mpi.def").read_text("utf-8")
COMMAND = CONTAINERS / "bin" / "gala-mpi"
# Has the words of the real one, and no image: what it would run inside runs here.
STAND_IN = """#!/usr/bin/env bash
printf '%s\\n' "library path: ${APPTAINERENV_LD_LIBRARY_PATH-default}" "$@" > "$SAID"
while [[ "$1" != *.sif ]]; do shift; done
shift
exec "$@"
"""


def section(name: str) -> str:
    """The lines of a section of the definition."""
    return re.search(rf"^%{name}\n(.*?)(?=^%|\Z)", DEFINITION, re.DOTALL | re.MULTILINE)[1]  # type: ignore[index]


def built_from() -> set[str]:
    """What the definition takes from the source."""
    return {line.split()[0] for line in section("files").splitlines() if line.strip()}


def run(folder: Path, *args: str, command: Path = COMMAND, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(command), *args],
        env={"PATH": f"{folder}:/usr/bin:/bin", "SAID": str(folder / "said"), **env},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """An image for the stand-in, which lies beside it, with a `gala-mpi` and a `python` inside."""
    (tmp_path / "apptainer").write_text(STAND_IN)
    (tmp_path / "apptainer").chmod(0o755)
    for name in ("gala-mpi", "python"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} inside: $*"\nexit 3\n')
        (tmp_path / name).chmod(0o755)
    found = tmp_path / "gala-mpi.sif"
    found.touch()
    return found


def test_both_images_are_built_from_the_same_files_which_are_there() -> None:
    taken = {line[1:] for line in (ROOT / ".dockerignore").read_text("utf-8").splitlines() if line.startswith("!")}
    assert taken == built_from()
    assert all((ROOT / name).exists() for name in taken)


@pytest.mark.slow
def test_these_files_are_enough_to_build_the_package_without_git(once: Once) -> None:
    built = once("wheel", wheels.build)
    [wheel], [_] = built.glob("gala_mpi-*.whl"), built.glob("gala_mpi-*.tar.gz")
    assert {f"gala_mpi/templates/jobs/{path.name}" for path in ROOT.glob("jobs/*")} < set(ZipFile(wheel).namelist())
    # What the report's page is made of.
    report = ROOT / "analysis" / "gala_analysis" / "report"
    parts = [path for kind in ("html", "css", "js", "txt") for path in report.rglob(f"*.{kind}")]
    assert report / "page.html" in parts and report / "vendor" / "d3.min.js" in parts
    assert {str(path.relative_to(ROOT / "analysis")) for path in parts} <= set(ZipFile(wheel).namelist())


def test_what_the_definition_does_inside_is_sound() -> None:
    shellcheck = Path(sys.executable).with_name("shellcheck")
    if not shellcheck.exists():
        pytest.skip("no shellcheck here: `make test` sets it up")
    for name in ("post", "environment", "test", "runscript"):
        done = subprocess.run(
            [str(shellcheck), "-s", "sh", "-"], input=section(name), capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"%{name}: {done.stdout}"


def test_a_command_of_an_image_is_run_there_with_what_the_site_has_bound_in(image: Path) -> None:
    more = {"GALA_MPI_BIND": "/opt/site,/scratch", "GALA_MPI_CONTAINER": "--nv --cleanenv", "LD_LIBRARY_PATH": "/opt/l"}
    done = run(image.parent, "train", "--out", "my run", GALA_MPI_IMAGE=str(image), **more)
    assert (done.returncode, done.stdout) == (3, "gala-mpi inside: train --out my run\n")
    said = (image.parent / "said").read_text().splitlines()
    assert said[0] == "library path: /opt/l"
    options = ["exec", "--nv", "--cleanenv", "--bind", "/opt/site,/scratch", str(image)]
    assert said[1:] == [*options, "gala-mpi", "train", "--out", "my run"]


@pytest.mark.parametrize("host", [{}, {"LD_LIBRARY_PATH": ""}])
def test_a_host_without_a_library_path_leaves_that_of_the_image(image, host):
    run(image.parent, "doctor", GALA_MPI_IMAGE=str(image), **host)
    assert (image.parent / "said").read_text().splitlines()[0] == "library path: default"


def test_the_file_is_the_command_that_it_is_named_for(image: Path) -> None:
    done = run(image.parent, "-c", "pass", command=CONTAINERS / "bin" / "python", GALA_MPI_IMAGE=str(image))
    assert done.stdout == "python inside: -c pass\n"


@pytest.mark.parametrize("wrong", ["no image", "no runner"])
def test_what_is_missing_is_told_in_a_line(image: Path, wrong: str) -> None:
    if wrong == "no runner":
        (image.parent / "apptainer").unlink()
    # The machine may have an Apptainer of its own.
    for name in ("bash", "basename"):
        (image.parent / name).symlink_to(shutil.which(name))
    done = run(image.parent, PATH=str(image.parent), GALA_MPI_IMAGE="" if wrong == "no image" else str(image))
    assert done.returncode == 2 and done.stdout == ""
    [line] = done.stderr.splitlines()
    named = "GALA_MPI_IMAGE: ''" if wrong == "no image" else "apptainer"
    assert line.startswith("gala-mpi: error: ") and named in line


def builders() -> dict[str, tuple[list[str], list[str]]]:
    """What works here of all that can build an image: how it does, and how it takes the image below from a registry."""
    found = {}
    [below] = set(re.findall(r"^From: (.*)$", DEFINITION, re.MULTILINE))
    for name in ("docker", "podman", "buildah"):
        works = shutil.which(name) and not subprocess.run([name, "info"], capture_output=True, check=False).returncode
        if works:
            found[name] = [name, "build", "-f", str(CONTAINERS / "Dockerfile"), str(ROOT)], [name, "pull", below]
    if shutil.which("apptainer") and os.access("/", os.W_OK):
        build = ["apptainer", "build", "--force", "gala-mpi.sif", str(CONTAINERS / "gala-mpi.def")]
        found["apptainer"] = build, ["apptainer", "pull", "--force", "below.sif", f"docker://{below}"]
    return found


@pytest.mark.slow
def test_images_are_built_where_there_is_a_builder(tmp_path: Path) -> None:
    found = builders()
    if not found:
        pytest.skip("no docker, podman, buildah or apptainer works here")
    for name, (build, take) in found.items():
        done = subprocess.run(build, cwd=ROOT, capture_output=True, text=True, timeout=1100, check=False)
        if done.returncode and subprocess.run(take, cwd=tmp_path, capture_output=True, check=False).returncode:
            pytest.skip(f"{name} reaches no registry that has the image below")
        assert done.returncode == 0, done.stderr[-4000:]
