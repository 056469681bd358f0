"""The plant of `make demo`."""

import pytest
from conftest import ROOT

import gala_mpi

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "examples")
    from crane import Crane, anti_sway


def test_its_controller_is_a_serious_baseline():
    idle = gala_mpi.evaluate(lambda observation: [0.0], Crane, episodes=10).mean_return
    assert idle / 3 < gala_mpi.evaluate(anti_sway, Crane, episodes=10).mean_return < 0
