"""What several test modules share with test_suite.py."""

import subprocess
import sys

import pytest
from conftest import ROOT
from harness.launch import clean_environment

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from suite.results import read

__all__ = ["read", "suite"]


def suite(out, *words):
    command = [sys.executable, ROOT / "benchmarks/learning/suite", "--out", out, *words]
    return subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=900)
