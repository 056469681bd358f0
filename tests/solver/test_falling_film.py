"""The falling film has the published uncontrolled cost, and its jets act where they should."""

import numpy as np
import pytest
from conftest import ROOT
from solver_programs import require_fortran
from test_solver_example import build

from gala_mpi.envs.solvers.solver_env import SolverEnv
from gala_mpi.envs.solvers.solver_process import SolverProcess

pytestmark = pytest.mark.extended


@pytest.fixture
def film(once):
    require_fortran()
    folder = once("film", lambda folder: build(ROOT / "examples" / "falling_film", folder))
    return lambda *words: SolverEnv(SolverProcess([f"{folder}/film", *words], 600), 0, 0, b".")


def episode(env, seed, action):
    env.reset(seed=seed)
    steps = [env.step(action)]
    while not any(steps[-1][2:4]):
        steps.append(env.step(action))
    return steps


def test_the_uncontrolled_cost_is_that_of_the_authors_solver(film):
    returns = []
    for flow in "123":
        with film("0", flow) as env:
            episodes = [episode(env, seed, np.ones(5)) for seed in range(4)]
        assert {(len(steps), steps[-1][3]) for steps in episodes} == {(400, True)}
        returns.append(sum(step[1] for steps in episodes for step in steps) / 4)
    assert np.mean(returns) == pytest.approx(-2.32, rel=0.1)
    # The suite's scores rest on the default flow.
    assert returns[0] == pytest.approx(-1.888, abs=0.01)


def test_a_jet_slows_the_flow_beneath_it_and_a_blow_up_ends_only_the_episode(film):
    with film("1000") as env:
        idle = episode(env, 0, np.zeros(5))[0][0]
        seen, *ending = episode(env, 0, np.ones(5))[-1][:4]
        assert ending == [-1, True, False] and np.isfinite(seen).all()
        env.reset(seed=0)
        change = env.step([0, 0, 0.001, 0, 0])[0] - idle
    # A force of 5 for 0.05, less half of the ramp.
    assert change.argmin() == 30 and change[30] == pytest.approx(-0.2, rel=0.2) and np.abs(change[:20]).max() < 1e-6
