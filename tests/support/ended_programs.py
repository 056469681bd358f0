"""What several test modules share with test_restarts.py."""

import time

from worker_processes import _runs


def assert_ended(root, *names):
    deadline_s = time.monotonic() + 30
    while any(_runs(int((root / "simulators" / "00001" / name).read_text())) for name in names):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)
