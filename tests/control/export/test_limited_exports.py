"""Each export keeps the rate limit to the last bit when it is executed, and acts as `predict` does."""

import ctypes

import numpy as np
import pytest
import torch
from c_exports import VALVES, VECTOR, run, torch_files
from gymnasium.spaces import Box, Dict, Discrete
from solver_programs import STRICT

from gala_control.export.controller import ExportStages
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.evaluation.api import TrainedPolicy
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.evaluation.policy import make_again
from gala_mpi.export.command import write_export
from gala_mpi.export.destination import Export
from gala_mpi.learning.algorithm import algorithm_class
from gala_mpi.settings import TrainConfig, schema

pytestmark = pytest.mark.extended

STEPS = 60
CASES = {
    "valves": (VECTOR, VALVES, {"max_action_change": (7.1, 0.3), "initial_action": (90.1, -1.9)}),
    "doubles": (
        Dict(a=Discrete(3), b=VECTOR),
        Box(np.array([[101325, -np.inf, 0]]), np.array([[101326, np.inf, 1]]), dtype=np.float64),
        {"max_action_change": (1e-3, 0.1, np.inf), "history": 2, "core": "gru"},
    ),
    "corrected": (VECTOR, VALVES, {"max_action_change": (7.1, 0.3), "base_controller": "test_limited_exports:jumpy"}),
}


def jumpy(observation):
    return np.float32([100 * (observation[0] > 1), observation[1] / 3])


class Limited:
    """A policy with large random weights, and an episode of it."""

    def __init__(self, case):
        seen, taken, given = CASES[case]
        self.config = config = schema.build(TrainConfig, {"hidden": (9,), "core_size": 5, **given})
        self.spaces = spaces = Observations.of(seen), Actions.of(taken, scaled=True)
        self.stages = stages = ExportStages(config.environment, *spaces)
        self.limit = stages.limit
        shown = stages.observations, stages.actions
        drawn = algorithm_class(config.learner.algorithm).make_actor(config, *shown, torch.Generator())
        generator = np.random.default_rng(0)
        tensors = {name: generator.standard_normal(one.shape, "f") for name, one in drawn.named_parameters()}
        # The last action is far larger than the other inputs, and would saturate the first layer.
        for values in tensors.values():
            if values.shape[1:] == shown[0].shape:
                values[:, spaces[0].shape[0] :] *= 1e-6 if case == "doubles" else 1e-3
        learned = Learned("", 1, tensors, np.zeros((3, 0)))
        self.policy = make_again(config, *spaces, learned)
        trained = TrainedPolicy(self.policy, stages, ("", learned), masked=False, seed=0)
        seen.seed(0)
        self.rows, self.expected, state = [], [], None
        for observation in (seen.sample() for _ in range(STEPS)):
            action, state = trained.predict(observation, state)
            self.expected.append(action.ravel())
            self.rows.append(
                np.append(spaces[0].encode(observation), jumpy(observation) if stages.correction else np.float32([]))
            )
        self.check(self.expected)

    def write(self, out, **options):
        return write_export(Export(out, self.config, self.policy, self.stages, **options))

    def check(self, actions):
        limit = self.limit
        most = np.array(self.config.environment.max_action_change)
        for taken in (np.array(actions), np.array(actions).astype(limit.applied.space.dtype)):
            assert ((limit.low <= taken) & (taken <= limit.high)).all()
            changes = np.abs(np.diff(np.vstack([limit.initial, taken]).astype(np.longdouble), axis=0))
            assert (changes <= most).all()
            assert (changes.max(0) > 0.999 * most)[:2].all()
            assert (np.abs(taken - self.expected) < 1e-2 * np.minimum(most, 1)).all()


@pytest.mark.parametrize("flags", [["-O2", "-Wconversion", "-Wshadow"], ["-O3", "-ffast-math"]], ids=["plain", "fast"])
@pytest.mark.parametrize("case", CASES)
def test_c(case, flags, tmp_path):
    one = Limited(case)
    one.write(tmp_path / "p.c", prefix="Jet")
    # Linked with fast math, a library would switch denormals off in this process.
    run(tmp_path, "cc", "-std=c99", *flags, *STRICT, "-fPIC", "-c", "p.c")
    run(tmp_path, "cc", "-shared", "p.o", "-lm", "-o", "p.so")
    library = ctypes.CDLL(tmp_path / "p.so")
    assert library.Jet_self_test() == 0
    handover = 1 + 2 * one.spaces[1].count
    state = np.zeros(one.stages.make_program(one.policy).state_size + handover, "f")
    assert f"JET_STATE = {len(state)}," in (tmp_path / "p.h").read_text()
    actions = np.zeros((STEPS, one.spaces[1].count))
    for row, action in zip(np.array(one.rows, float), actions, strict=True):
        # Without a base controller, the function does not read the last argument.
        arguments = row.ctypes, action.ctypes, state.ctypes, row[-2:].ctypes
        assert library.Jet_act(*arguments) == 0
        # A refused call changes neither the action nor the state.
        row[0] = np.nan
        assert library.Jet_act(*arguments) == 1
    one.check(actions)
    state[-1] = np.nan
    row[0] = 0
    assert library.Jet_act(*arguments) == 1


@pytest.mark.cases_not_in_ci(case=["valves", "corrected"])
@pytest.mark.parametrize("case", CASES)
def test_onnx_and_torch(case):
    one = Limited(case)
    program = one.stages.make_program(one.policy)
    inputs = program.examples()
    for run_file in torch_files(program):
        found = run_file(inputs)
        assert not list(program.differences(inputs, found))
        assert "actions by" in " ".join(program.differences(inputs, found | {"actions": found["actions"] + 20}))
        state, actions = 0 * inputs["state"][:1], []
        for row in one.rows:
            base = {"base_actions": row[None, -2:]} if one.stages.correction else {}
            found = run_file({"observations": row[None, : one.spaces[0].shape[0]], "state": state} | base)
            state = found["new_state"]
            actions.append(found["actions"].ravel())
        one.check(actions)


@pytest.mark.parametrize(("case", "version"), [("valves", 2), ("doubles", 3), ("corrected", 2)])
def test_fmu(case, version, tmp_path):
    from fmu_imports import Imported

    one = Limited(case)
    one.write(tmp_path / "c.fmu", period_s=2.0, fmi_version=version)
    fmu = Imported(tmp_path / "c.fmu")
    assert fmu.get().tolist() == one.limit.initial.tolist()
    fmu.begin()
    one.check([fmu.step(row.tolist(), 2 * step, 2) for step, row in enumerate(one.rows)])


def test_an_fmu_names_its_limits(tmp_path):
    import fmpy

    one = Limited("valves")
    notes = one.write(tmp_path / "c.fmu", period_s=2.0)
    for text in ("\n".join(notes), fmpy.read_model_description(str(tmp_path / "c.fmu")).description):
        assert "rate limit" in text and "by at most 7.1, " in text and "by at most 0.3" in text
