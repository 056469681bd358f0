"""A real OpenFOAM case: eval plays each snapshot once."""

import pytest
from cavity import cavity_fixture  # noqa: F401
from foam_cases import openfoam_fixture  # noqa: F401

import gala_mpi


@pytest.mark.extended
def test_each_snapshot_is_played_once(cavity):
    cavity.solve()
    task = cavity.task(section=f"snapshots = {[0, cavity.middle()]}")
    result = gala_mpi.evaluate(env=str(task.file.path), baseline=["zero", "0.1"])
    assert len(result.episodes) == result.distinct_episodes == 2
    assert result.episodes[0].start != result.episodes[1].start
