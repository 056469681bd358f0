"""The README and docs/results show what the raw files hold."""

import pytest
from conftest import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "benchmarks" / "learning")
    import publish
    from suite import time_tables


@pytest.mark.parametrize("page", publish.PAGES, ids=lambda page: page.stem)
def test_a_page_is_up_to_date(page):
    text = page.read_text("utf-8")
    assert publish.current(text) == text, "run python benchmarks/learning/publish.py"


def test_all_that_is_generated_is_on_a_page():
    found = {one["name"] for page in publish.PAGES for one in publish.MARKED.finditer(page.read_text("utf-8"))}
    assert found == publish.GENERATED.keys()


def test_tables_and_figures_are_replaced_and_the_text_is_kept(monkeypatch):
    monkeypatch.setattr(publish, "GENERATED", {"table": lambda: "| new |\n| --- |", "figure": lambda: "0.50"})
    page = "From <!-- generated: figure -->{}.\n\n<!-- generated: table -->\n\n{}\n\n| other |\n"
    expected = page.format("0.50", "| new |\n| --- |")
    assert publish.current(page.format("-0.10 to 0.20", "| old |\n| --- |\n| 1 |")) == expected
    with pytest.raises(ValueError, match="'tabel'"):
        publish.current("<!-- generated: tabel -->")


@pytest.mark.parametrize(("given_up_s", "shown"), [(10, "over 20"), (25, "over 25"), (40, "31")])
def test_a_median_that_depends_on_a_run_that_was_given_up_is_a_lower_bound(given_up_s, shown):
    runs = [{"seconds": time_s, "reached": time_s != given_up_s} for time_s in (given_up_s, 20, 30.5)]
    assert time_tables.seconds(time_tables.median_run(runs)) == shown


def test_the_times_of_the_readme_were_measured():
    assert "over " not in publish.headline()
