"""The package as users get it: a wheel, installed in an environment that cannot import the checkout."""

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from conftest import ROOT


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=1000, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def build(folder):
    """A source archive from the files that an image takes, without git, and the wheel from that archive."""
    source = folder / "src"
    source.mkdir()
    for name in (line[1:] for line in (ROOT / ".dockerignore").read_text("utf-8").splitlines() if line.startswith("!")):
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, source / name)
    run(sys.executable, "-m", "build", "--outdir", folder, source)


def install(package, environment):
    """Install it in a new environment, which borrows the dependencies and MPICH of this one."""
    venv.create(environment, symlinks=True)
    python = environment / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--no-compile", package)
    [packages] = environment.glob("lib/python*/site-packages")
    # Python does not read the .pth files of a borrowed folder, so the editable installation stays out.
    (packages / "borrowed.pth").write_text(sysconfig.get_path("platlib"))
    for pattern in ("bin/mpi*", "bin/hydra*", "lib/*mpi*"):
        for path in Path(sys.prefix).glob(pattern):
            (environment / path.relative_to(sys.prefix)).symlink_to(path)
