"""The ZIP archive of an FMU, with its source and a binary for this machine. Local."""

from __future__ import annotations

import hashlib
import io
import os
import platform
import shlex
import shutil
import subprocess
import uuid
import zipfile

from gala_mpi.envs.workers.reaper import private_folder
from gala_mpi.errors import ConfigError, abridged
from gala_mpi.export.controller import Controller
from gala_mpi.export.destination import MARK
from gala_mpi.export.fmu.description import TIME, build_description, model_description
from gala_mpi.export.fmu.source import HEADERS, fmu_source
from gala_mpi.files import first_line
from gala_mpi.signals import printable

COMPILE_TIMEOUT_S = 600
NO_COMPILER = "there is no C compiler (cc, or $CC), so the FMU has only its source, which the importer must compile"


def with_fmu_names(controller: Controller) -> Controller:
    """The controller with the names that its ports have in an FMU."""
    return controller.named(printable, [TIME])


def fmu_bytes(controller: Controller, name: str, version: int) -> tuple[bytes, str]:
    """The FMU of this FMI version, and a note on its binary. Raises ConfigError if the compiler fails.

    `name` is an identifier of C, and the controller's ports have their names.
    """
    content = repr((controller, name, version)).encode()
    token = f"{{{uuid.UUID(bytes=hashlib.sha256(content).digest()[:16])}}}"
    source = fmu_source(controller, name, token, version).encode()
    files = {"modelDescription.xml": model_description(controller, name, token, version), f"sources/{name}.c": source}
    if version == 3:
        files["sources/buildDescription.xml"] = build_description(name)
    note = NO_COMPILER
    if os.environ.get("CC") or shutil.which("cc"):
        folder = _platform(version)
        files[f"binaries/{folder}/{name}.so"] = _compiled(source, version)
        files["documentation/licenses/license.txt"] = (HEADERS / "LICENSE.txt").read_bytes()
        note = f"it has a binary for {folder}; on other platforms the importer must compile its source"
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.comment = MARK.encode()
        for path, text in files.items():
            # Without a date, the same policy gives the same file.
            entry = zipfile.ZipInfo(path)
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, text, zipfile.ZIP_DEFLATED)
    return data.getvalue(), note


def _platform(version: int) -> str:
    machine = platform.machine()
    return "linux64" if version == 2 and machine == "x86_64" else f"{machine}-linux"


def _compiled(source: bytes, version: int) -> bytes:
    compiler = os.environ.get("CC") or "cc"
    options = ["-std=c99", "-O2", "-shared", "-fPIC", f"-DFMI{version}_OVERRIDE_FUNCTION_PREFIX", f"-I{HEADERS}"]
    try:
        with private_folder() as folder:
            code, library = folder / "fmu.c", folder / "fmu.so"
            code.write_bytes(source)
            command = [*shlex.split(compiler), *options, str(code), "-lm", "-o", str(library)]
            done = subprocess.run(
                command,
                # Only the user can read this folder, so the compiler's own temporary files go there too.
                env=os.environ | {"TMPDIR": str(folder)},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=COMPILE_TIMEOUT_S,
                check=False,
            )
            if not done.returncode:
                return library.read_bytes()
        lines = done.stderr.decode(errors="replace").splitlines() or [f"exit code {done.returncode}"]
        reason = next((line for line in lines if "error" in line), lines[-1])
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        reason = first_line(error)
    fault = f"{compiler} cannot compile the FMU ({abridged(reason)}); set CC to a C99 compiler that works"
    raise ConfigError.because("out", printable(fault))
