"""The table of the benchmark on two cores gives each pair's ratio, for the peers that have run."""

from conftest import ROOT


def test_the_table_has_medians_and_each_pairs_ratio(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "speed")
    from versions import table

    pairs = [
        {"ours": {"steps_per_s": speed, "outside_simulators": 0.4, "memory_mib": 450}, "sb3": {"steps_per_s": 500}}
        for speed in (2000, 3000)
    ]
    row = table({"pong": {"pairs": pairs}}).splitlines()[-1]
    assert row == "| pong | 2,500 | 4.00, 6.00 over stable-baselines3 | 40% | 450 MiB |"
