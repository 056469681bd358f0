"""What earlier releases offered to a training loop still works."""

import json
from pathlib import Path

import numpy as np
import pytest
from gala_mpi.topology import Topology, make_topology

from gala_mpi import config, load_preset

PROGRAM = """
import copy, sys, torch
from mpi4py import MPI
from safetensors.torch import load_file, save_model
from gala_mpi import NodeGossip
from gala_mpi.gossip import Gossip
from gala_mpi.topology import Topology

comm = MPI.COMM_WORLD
path = f"{sys.argv[1]}/{comm.rank}.safetensors"

def check(model):
    for one in (model, copy.deepcopy(model)):
        save_model(one, path)
        saved = load_file(path)
        assert len(saved) == 5 and all((values == 0.5).all() for values in saved.values()), saved

for kind, topology in ((Gossip, Topology("pair", 2, ((1,), (0,)), ((0.25,), (0.25,)))), (NodeGossip, "ring")):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4), torch.nn.Conv2d(2, 3, 2))
    model.to(memory_format=torch.channels_last)
    model[1].weight = model[0].weight
    with kind(model, comm, topology) as gossip:
        gossip.step()
        for parameter in model.parameters():
            torch.nn.init.constant_(parameter, comm.rank)
        gossip.average()
        check(model)
    del gossip
    check(model)
"""


def test_safetensors_saves_a_model_before_and_after_close(one_mpi, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    done = one_mpi.run(2, "-m", "mpi4py", str(tmp_path / "program.py"), str(tmp_path))
    assert done.returncode == 0, done.stderr


def test_documented_entry_points_import():
    from gala_mpi.cli import main
    from gala_mpi.job import under_mpi

    assert callable(main) and callable(under_mpi)


def test_in_weights_go_with_in_edges():
    assert make_topology("star", 4).in_weights == ((0.25,) * 3, (0.25,), (0.25,), (0.25,))
    assert make_topology("one-peer-exponential", 8).in_weights == ((0.5,) * 3,) * 8


def test_a_topology_of_lists():
    edges, weights = ((1, 2), (0,), (1,)), ((0.1, 0.2), (0.3,), (0.4,))
    topology = Topology("mine", 3, edges, weights)
    assert (topology.in_edges, topology.in_weights, topology.out_neighbours(1)) == (edges, weights, (0, 2))
    np.testing.assert_allclose(topology.mixing_matrix(), [[0.7, 0.1, 0.2], [0.3, 0.7, 0], [0, 0.4, 0.6]])
    assert Topology(name="mine", size=3, in_edges=edges, in_weights=weights).digest == topology.digest
    assert Topology("mine", 3, edges, (*weights[:2], (0.5,))).digest != topology.digest
    with pytest.raises(ValueError, match="a weight for each edge"):
        Topology("mine", 3, edges, weights[::-1])


def test_a_rotating_topology_of_lists():
    lists = make_topology("one-peer-exponential", 8)
    topology = Topology("mine", 8, lists.in_edges, lists.in_weights, rotating=True)
    assert [topology.targets(0, update) for update in (1, 2, 3, 4)] == [(2,), (4,), (1,), (2,)]


# The fields of each release's sections, in its order, as far as positional calls can still reach them.
ORDERS = json.loads(Path(__file__).with_name("orders.json").read_text("utf-8"))


@pytest.mark.parametrize("name", ORDERS)
def test_a_positional_call_sets_the_fields_that_its_release_set(name):
    kind, order = getattr(config, name.split()[0]), ORDERS[name].split()
    preset = load_preset("ppo")
    section = next(one for one in (preset, *vars(preset).values()) if isinstance(one, kind))
    values = {field: getattr(section, field) for field in order}
    for count in range(len(order) + 1):
        given = list(values.items())[:count]
        assert kind(*(value for _, value in given)) == kind(**dict(given)), count


def test_the_eighth_argument_of_a_learner_is_told_by_its_type():
    first = "ppo", 32, None, 1e-3, "none", 0.01, 0
    for more, expected in ((["linear"], False), ([True, "linear"], True)):
        learner = config.LearnerConfig(*first, *more)
        assert (learner.learning_rate_decay, learner.warmup_from_zero) == ("linear", expected)
    with pytest.raises(TypeError, match="multiple values"):
        config.LearnerConfig(*first, algorithm="a2c", rollout_steps=1)


@pytest.mark.parametrize(
    ("name", "args", "twice"),
    [
        ("LearnerConfig", ("ppo", 32, 256), {"batch_steps": 512}),
        ("EnvironmentConfig", ("CartPole-v1", (), (), (), None, True), {"scale_actions": False}),
        ("RecordConfig", (None, 10, 5.0, 10.0, 1024, True), {"sketch_gradients": True}),
    ],
)
def test_a_field_that_is_given_twice_moves_no_argument_to_another(name, args, twice):
    with pytest.raises(TypeError, match=f"multiple values .*{next(iter(twice))}"):
        getattr(config, name)(*args, **twice)


def test_a_switch_may_be_given_as_a_number():
    learner = config.LearnerConfig("ppo", 32, None, 1e-3, "none", 0.01, 0, 1)
    assert (learner.warmup_from_zero, learner.learning_rate_decay) == (True, "none")
    # The second release has the simulators where later ones have a switch.
    assert config.EnvironmentConfig("CartPole-v1", (), (), (), None, 1).simulators == 1
