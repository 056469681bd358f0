"""Runs tests, and writes how each has ended to a JSON file at once: a run that is cut short has told what it knew.

python benchmarks/speed/gpu_tests.py --out tests.json tests/train/test_gpu.py
"""

from __future__ import annotations

import argparse
import json
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest


class Writer:
    """A plugin of pytest."""

    def __init__(self, out: Path) -> None:
        self._out, self._found = out, dict[str, dict[str, object]]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Note a test that has run, or one that could not begin or end."""
        if report.when == "call" or report.outcome != "passed":
            said = "" if report.passed else str(report.longrepr)[-3000:]
            self._found[report.nodeid] = {"outcome": report.outcome, "seconds": round(report.duration, 1), "said": said}
            self._out.write_text(json.dumps(self._found, indent=1) + "\n")


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tests", nargs="+")
    parser.add_argument("--out", type=Path, required=True)
    args = parser.parse_args()
    # Most of a test's time is the start of its ranks.
    side_by_side = ["-n", "4"] if find_spec("xdist") else []
    sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", *side_by_side, *args.tests], plugins=[Writer(args.out)]))


if __name__ == "__main__":
    main()
