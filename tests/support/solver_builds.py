"""What several test modules share with test_solver_example.py."""

import subprocess
import sys
from pathlib import Path

from solver_programs import STRICT


def build(source, folder, *options):
    library = subprocess.check_output([sys.executable, "-m", "gala_mpi", "--solver-dir"], text=True).strip()
    strict = [f"-DCMAKE_C_FLAGS={' '.join(STRICT)}", "-DCMAKE_Fortran_FLAGS=-Wall -Werror -std=f2008"]
    for args in (["-S", source, "-B", folder, f"-DGalaSolver_DIR={library}", *strict, *options], ["--build", folder]):
        subprocess.run([Path(sys.executable).with_name("cmake"), *args], check=True, timeout=600)
