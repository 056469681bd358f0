"""An evaluation keeps no array for each step. Such arrays fragment the heap between a network's temporaries."""

import tracemalloc
import weakref

import numpy as np
import pytest
import torch
from policies import atari

from gala_mpi.envs.baselines import make_baseline
from gala_mpi.envs.instance import SimulatorPlacement
from gala_mpi.evaluation.actor import Actor
from gala_mpi.evaluation.evaluator import Case, Evaluator, Monitor
from gala_mpi.evaluation.fresh_simulators import FreshSimulators
from gala_mpi.settings import EnvironmentConfig

STEPS = 200


def count_arrays():
    only_arrays = tracemalloc.DomainFilter(True, np.lib.tracemalloc_domain)
    return len(tracemalloc.take_snapshot().filter_traces([only_arrays]).traces)


def test_an_actor_in_torch_lets_go_of_earlier_states():
    actor = Actor(atari(6, torch.Generator().manual_seed(1)), (6,))
    frames = np.zeros((1, 4, 84, 84), np.uint8)
    states = np.zeros((1, 0), np.float32)
    first = weakref.ref(states)
    states = actor.choose(frames, states)[1]
    assert first() is None and states.shape == (1, 0)


@pytest.mark.parametrize("kept", [False, True], ids=["new simulators", "the caller's own"])
def test_the_number_of_arrays_does_not_grow_with_the_steps(kept, monkeypatch):
    # As with images, no step stays in the buffer.
    monkeypatch.setattr("gala_mpi.evaluation.trajectories.MOST_PENDING_BYTES", 0)
    config = EnvironmentConfig(env="Pendulum-v1", simulators=1)
    simulators = FreshSimulators(config, 1, stream=(1,), site=SimulatorPlacement(), kept=kept)
    current = simulators.current
    controller = make_baseline("random", current.observations, current.actions, current.count)
    counts = []
    evaluator = Evaluator(simulators, 1, Monitor())
    tracemalloc.start()
    try:
        case = Case(config, 1, max_steps=STEPS, records=True)
        evaluator.evaluate([controller], [case], observers=[lambda *_: counts.append(count_arrays())])
    finally:
        tracemalloc.stop()
        evaluator.close()
    assert len(counts) == STEPS + 1 and max(counts[STEPS // 2 : -1]) <= max(counts[: STEPS // 4])
