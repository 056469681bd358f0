"""The page on speed shows the runs of its raw file."""

import json

from conftest import ROOT


def test_the_table_is_that_of_the_raw_file(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "speed")
    from versions import WORKLOADS, table

    results = json.loads((ROOT / "benchmarks" / "results" / "versions.json").read_text())
    assert results.keys() == WORKLOADS.keys()
    assert table(results) in (ROOT / "docs" / "results" / "speed.md").read_text("utf-8")
