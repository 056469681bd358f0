"""The page on the presets shows the runs of its raw file."""

from conftest import ROOT


def test_the_tables_are_those_of_the_raw_file(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "learning")
    from threshold_report import PAGE, RESULTS, read_rows, refreshed

    page, rows = PAGE.read_text(), read_rows(RESULTS)
    assert refreshed(page, rows) == page != refreshed(page, rows[1:])
