"""The list of costly tests follows renames: a test that it misses would return to `make test` unnoticed."""

from pathlib import Path

from tiers import COSTLY


def test_every_costly_test_exists():
    assert COSTLY
    for entry in COSTLY:
        file, _, function = entry.partition("::")
        source = (Path(__file__).parent / file).read_text("utf-8")
        assert not function or f"\ndef {function}(" in source, entry
