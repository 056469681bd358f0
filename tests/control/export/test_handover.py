"""An export takes over from the actuator's present value, and refuses inputs on which it was not trained."""

import ctypes
import os
import re
import shutil
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from c_exports import CASES, VECTOR, exported, run, torch_files
from gymnasium.spaces import Box
from solver_programs import STRICT, require_fortran

from gala_control.export.controller import ExportStages
from gala_mpi.base.signals import Goals, Signal, Tracking
from gala_mpi.envs.spaces import Actions, Observations
from gala_mpi.evaluation.parameters import Learned
from gala_mpi.evaluation.policy import make_again
from gala_mpi.export.command import write_export
from gala_mpi.export.destination import Export
from gala_mpi.learning.algorithm import algorithm_class
from gala_mpi.settings import TrainConfig, schema

AT_REST = [260.0, 260.0, 0.0]
TRACKED = Goals((Tracking(0, None, 260.0, 1.0, (-1.0, 0.0, 0.0), rate=0.1, largest_trim=200.0),))
NO_GOALS = Goals()
BASE = {"base_controller": "test_handover:steady"}


def steady(observation):
    return [60.0]


def export_oven(out, settings=None, goals=NO_GOALS, ramp_from=None, third="door", **options):
    """Export a P controller of an oven, which gives about 78 % at 260 degrees, where the oven needs 80 %.

    In training the temperature had a deviation of 10 K, the set point was fixed, and the door was open once. The
    `third` observation may show the power instead.
    """
    given = {"hidden": (2,), "normalise_observations": True, **(settings or {})}
    config = schema.build(TrainConfig, given)
    observations = Observations.of(Box(-np.inf, np.inf, (3,), float))
    observations = replace(observations, signals=(Signal("T"), Signal("sp"), Signal(third)), goals=goals)
    actions = replace(
        Actions.of(Box(0, 100, (1,), float), scaled=True), signals=(Signal("power", ramp_from=ramp_from),)
    )
    stages = ExportStages(config.environment, observations, actions)
    drawn = algorithm_class("ppo").make_actor(config, stages.observations, stages.actions, torch.Generator())
    tensors = {name: np.zeros(one.shape, "f") for name, one in drawn.named_parameters()}
    moments = np.outer([1e4, 0, 1e4], np.ones(stages.observations.shape))
    moments[1:, :3] = [260, 260, 1e-4], [1e6, 0, 1 - 1e-4]
    if third == "power":
        moments[1:, 2] = 70, 1e6
    policy = make_again(config, observations, actions, Learned("", 1, tensors, moments))
    first, last = (layer for layer in policy.chains[0] if isinstance(layer, torch.nn.Linear))
    with torch.no_grad():
        first.weight[0, 0], last.weight[0, 0], last.bias[0] = -0.05, 1, 0.56
    return write_export(Export(out, config, policy, stages, period_s=10.0, **options))


class InC:
    def __init__(self, folder, prefix="policy"):
        run(
            folder,
            "cc",
            "-std=c89",
            *STRICT,
            "-Wconversion",
            "-Wshadow",
            "-fPIC",
            "-shared",
            "p.c",
            "-lm",
            "-o",
            "p.so",
        )
        library = ctypes.CDLL(folder / "p.so")
        assert library[f"{prefix}_self_test"]() == 0
        self.call = lambda name, *arguments: library[f"{prefix}_{name}"](*arguments)
        self.state, self.action = np.zeros(99, "f"), np.zeros(2)

    def follow(self, *applied):
        return self.call("follow", np.array(applied, float).ctypes, self.state.ctypes)

    def begin(self):
        self.call("begin", self.state.ctypes)

    def act(self, observation, last=None):
        last = np.array(steady(observation)) if last is None else last
        return self.call("act", np.array(observation, float).ctypes, self.action.ctypes, self.state.ctypes, last.ctypes)


def oven_in_c(folder, *arguments, **options):
    export_oven(folder / "p.c", *arguments, **options)
    return InC(folder)


class InTorchFormat:
    """The calls of C, as the inputs of an ONNX or .pt2 file."""

    def __init__(self, path, notes):
        if path.suffix == ".onnx":
            self.run = partial(pytest.importorskip("onnxruntime").InferenceSession(path).run, None)
        else:
            module = torch.export.load(path).module()
            self.run = lambda given: [one.numpy() for one in module(*map(torch.from_numpy, given.values()))]
        said = "\n".join(notes)
        self.inputs, self.outputs = (re.findall(rf"(?m)^{verb} (\w+):", said) for verb in ("takes", "gives"))
        self.state = np.zeros(int(re.search(r"takes state: float32 \(N, (\d+)", said)[1]), "f")
        self.asked = {}

    def follow(self, *applied):
        self.asked |= {"applied": np.array(applied, float), "follow": True}

    def begin(self):
        self.asked["begin"] = True

    def act(self, observation):
        given = {"observations": np.array(observation, float), "state": self.state, "base_actions": [60.0]}
        given |= {"applied": [np.nan], "follow": False, "begin": False} | self.asked
        self.asked = {}
        results = self.run({name: np.array([given[name]]) for name in self.inputs})
        found = {name: rows[0] for name, rows in zip(self.outputs, results, strict=True)}
        self.state, self.action = found["new_state"], found["actions"]
        return found["status"]


def oven_in(suffix, folder, *arguments, **options):
    out = folder / f"p{suffix}"
    notes = export_oven(out, *arguments, **options)
    return InC(folder) if suffix == ".c" else InTorchFormat(out, notes)


FORMS = [".c", pytest.param(".onnx", marks=pytest.mark.extended), pytest.param(".pt2", marks=pytest.mark.extended)]


@pytest.mark.cases_not_in_ci(suffix=[".pt2"])
@pytest.mark.parametrize("suffix", FORMS)
def test_an_observed_actuator_needs_no_call_to_leave_an_oven_at_rest(suffix, tmp_path):
    controller = oven_in(suffix, tmp_path, {"history": 2}, TRACKED, third="power")
    temperature, power = 260.0, 80.0
    for _ in range(60):
        assert controller.act([temperature, 260, power]) == 0
        power = controller.action[0]
        temperature += (20 + 3 * power - temperature) / 10
        assert abs(temperature - 260) < 0.1


@pytest.mark.parametrize("suffix", FORMS)
def test_it_refuses_to_act_until_it_is_told_of_an_unobserved_actuator_or_of_an_episode(suffix, tmp_path):
    controller = oven_in(suffix, tmp_path)
    assert controller.act(AT_REST) == controller.act(AT_REST) == 3 and not controller.state.any()
    controller.follow(30)
    assert controller.act(AT_REST) == 0 and controller.action[0] == pytest.approx(30)
    controller.begin()
    assert controller.act(AT_REST) == 0 and controller.action[0] == pytest.approx(78)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("suffix", "settings", "goals"),
    [
        (".pt2", {"history": 2, "max_action_change": (5,)}, NO_GOALS),
        pytest.param(".onnx", {**BASE, "history": 2, "max_action_change": (5,)}, TRACKED, marks=pytest.mark.slow),
    ],
)
def test_the_torch_formats_hand_over_and_refuse_as_c_does(suffix, settings, goals, tmp_path):
    in_c, other = (oven_in(one, tmp_path, settings, goals, ramp_from=0.0) for one in (".c", suffix))
    warm = [261, 260, 0]
    calls = [(None, AT_REST), (-9999, AT_REST), (70, warm), (72, [200, 260, 0]), (72, [-9999, 260, 0]), (75, AT_REST)]
    calls += [(74, warm), (None, warm), (None, [260, 40, 0]), (None, [np.nan, 260, 0]), *[(None, [255, 260, 1])] * 5]
    statuses = []
    for applied, observation in calls:
        refusal = 0
        if applied is not None:
            refusal = in_c.follow(applied)
            other.follow(applied)
        statuses.append(refusal or in_c.act(observation))
        assert other.act(observation) == statuses[-1]
        np.testing.assert_allclose(other.action, np.nan if statuses[-1] else in_c.action[0], atol=1e-3)
        np.testing.assert_allclose(other.state, in_c.state[: len(other.state)], atol=1e-3)
    assert statuses == [3, 1, 0, 0, 2, 0, 0, 0, 2, 1, *[0] * 5]


@pytest.mark.cases_not_in_ci(case=["image"])
@pytest.mark.extended
@pytest.mark.parametrize("case", ["choices", "image"])
def test_a_discrete_controller_in_onnx_acts_at_once_and_checks_its_inputs(case, tmp_path):
    policy = exported(tmp_path, *CASES[case])
    program = policy._wiring.make_program(policy._policy, masked=case == "choices", period_s=1.0)
    (run_file,) = torch_files(program, [".onnx"])
    given = program.examples()
    assert not list(program.differences(given, run_file(given)))
    if case == "choices":
        given["state"][:] = 0
        given["observations"][0], given["action_masks"][1], given["applied"][2], given["follow"][2:4] = (
            99,
            False,
            9,
            True,
        )
        assert run_file(given)["status"][:5].tolist() == [2, 1, 1, 0, 0]


@pytest.mark.extended
def test_an_fmu_starts_at_the_declared_action_and_from_an_observed_actuator(tmp_path):
    from fmu_imports import Imported

    export_oven(tmp_path / "c.fmu", third="power", declared_action=(80.0,))
    fmu = Imported(tmp_path / "c.fmu").begin()
    assert fmu.get() == 80 and fmu.step([260, 260, 60], 0, 10) == pytest.approx(60)


def test_an_oven_at_rest_stays_there_whatever_the_other_controller_did_before(tmp_path):
    controller = oven_in_c(tmp_path, {"history": 2}, TRACKED)
    # This error would wind up the trim.
    for _ in range(100):
        assert controller.follow(50) == controller.act([170, 260, 0]) == 0
    assert controller.follow(80) == 0
    temperature = 260.0
    for _ in range(60):
        assert controller.act([temperature, 260, 0]) == 0
        temperature += (20 + 3 * controller.action[0] - temperature) / 10
        assert abs(temperature - 260) < 0.1


@pytest.mark.parametrize(
    ("settings", "own"),
    [({}, 78), (BASE, 74), ({"max_action_change": (5,)}, 100), ({**BASE, "max_action_change": (5,), "history": 2}, 74)],
)
def test_it_starts_from_the_applied_action_and_moves_on_to_its_own(settings, own, tmp_path):
    controller = oven_in_c(tmp_path, settings, ramp_from=0.0)
    for applied in (90, 10, 30):
        assert controller.follow(applied) == controller.act(AT_REST) == 0
        assert controller.action[0] == pytest.approx(applied)
    assert controller.call("ramp", controller.state.ctypes, ctypes.c_double(0.1), controller.action.ctypes) == 0
    actions = [controller.action[0]]
    for _ in range(150):
        assert controller.act(AT_REST) == 0
        actions.append(controller.action[0])
    assert actions[0] == pytest.approx(30) and np.abs(np.diff(actions)).max() < 5
    assert actions[-1] == pytest.approx(own, abs=1e-3)


@pytest.mark.parametrize(("case", "applied"), [("history", [[25, 1], [75, -1]]), ("choices", [[-1, 8], [1, 5]])])
def test_the_history_holds_the_applied_actions(case, applied, tmp_path):
    history = exported(tmp_path, *CASES[case])._wiring.history
    controller, mask = InC(tmp_path, "Jet"), np.ones(7, np.intc)
    for action in applied:
        assert controller.follow(*action) == controller.act(np.ones(5), mask) == 0
    layout = history.layout
    window = controller.state[1 + 22 * (case == "choices") :]
    # Before the newest action come those that were applied, newest first.
    expected = history.encode(np.array(applied[::-1]))[: layout.actions - 1].ravel()
    np.testing.assert_allclose(window[layout.action_columns][layout.action_size :], expected, atol=1e-6)
    assert controller.follow(0.5, 5) == (case == "choices")


def test_inputs_that_training_never_met_give_an_error_and_change_nothing(tmp_path):
    assert "any other value is an error: sp = 260" in " ".join(export_oven(tmp_path / "p.c", {"history": 1}))
    controller = InC(tmp_path)
    controller.begin()
    for usual in (AT_REST, [160, 260, 0], [260, 260, 1], [260, np.nextafter(np.float32(260), 0), 0]):
        assert controller.act(usual) == 0
    before = controller.state.copy(), controller.action.copy()
    for untrained in ([-9999, 260, 0], [0, 260, 0], [520, 260, 0], [260, 259.9, 0], [260, 260, -9999]):
        assert controller.act(untrained) == 2
    assert controller.act([np.nan, 0, 0]) == controller.follow(np.nan) == controller.follow(-9999) == 1
    assert (controller.state == before[0]).all() and (controller.action == before[1]).all()
    assert controller.follow(100.5) == controller.act(AT_REST) == 0 and controller.action[0] == pytest.approx(100)


def test_without_statistics_the_bounds_of_the_space_are_the_range(tmp_path):
    exported(tmp_path, VECTOR, Box(-1, 1, (2,)), {"history": 1})
    controller = InC(tmp_path, "Jet")
    assert [controller.act(np.full(5, value)) for value in (-3, 6, 14, -9999)] == [0, 0, 2, 2]


FORTRAN = """
use policy_module
double precision :: power(1) = 30
real :: state(POLICY_STATE) = 0
if (policy_follow(power, state) /= 0) error stop
if (policy_act([260d0, 260d0, 0d0], power, state) /= 0) error stop
if (policy_act([-9999d0, 260d0, 0d0], power, state) /= 2) error stop
print *, power
end
"""


@pytest.mark.extended
def test_fortran(tmp_path):
    require_fortran()
    export_oven(tmp_path / "p.c", ramp_from=0.0)
    (tmp_path / "main.f90").write_text(FORTRAN)
    run(tmp_path, "gfortran", *STRICT, "p.c", "p_module.f90", "main.f90")
    assert float(run(tmp_path, "./a.out").stdout) == pytest.approx(30)


@pytest.mark.extended
@pytest.mark.parametrize(("version", "kind"), [(2, "CoSimulation"), (3, "CoSimulation"), (2, "ModelExchange")])
def test_an_fmu(version, kind, tmp_path):
    from fmu_imports import Imported, fmpy

    export_oven(tmp_path / "c.fmu", BASE, fmi_version=version)
    one = Imported(tmp_path / "c.fmu", kind)
    one.follow(True, [40])
    assert one.begin().get() == 40

    def sample(number, observation):
        if kind == "CoSimulation":
            return one.step([*observation, 60], 10 * number, 10)
        one.fmu.setTime(10 * number)
        one.set([*observation, 60])
        one.fmu.newDiscreteStates()
        return one.get()

    # The other controller starts the oven from cold, and moves the power once more before it hands over.
    assert sample(0, [20, 260, 0]) == sample(1, AT_REST) == 40
    one.follow(False, [30])
    assert [*sample(2, AT_REST), *sample(3, AT_REST)] == pytest.approx([30, 34.4])
    with pytest.raises(fmpy.fmi1.FMICallException):
        sample(4, [260, 40, 0])
    assert "the input sp is 40 at 40 s, but training allows only 259.99" in one.messages[-1]


LOOP = """
model Loop
  connector Switch = output Boolean;
  P controller(useFollow = true, T = if time < 5 then 20 else if time < 45 then 260 else -9999, sp = 260, door = 0);
  Switch manual = time < 15;
  P.RealOutput applied = if time < 15 then 40 else 30;
equation
  connect(manual, controller.follow);
  connect(applied, controller.applied_power);
end Loop;
"""


@pytest.mark.slow
@pytest.mark.extended
def test_a_modelica_block(tmp_path):
    from fmu_imports import simulated

    if not shutil.which("omc"):
        (pytest.fail if os.environ.get("GALA_MPI_REQUIRE_MODELICA") else pytest.skip)("OpenModelica is not installed")
    export_oven(tmp_path / "P.mo", ramp_from=0.0)
    (tmp_path / "Loop.mo").write_text(LOOP)
    rows = simulated(tmp_path, ["P"], 49)
    times, powers = np.array([[row["time"], row["controller.power"]] for row in rows], float).T
    assert np.interp([1, 19, 21, 29, 35], times, powers) == pytest.approx([40, 40, 30, 30, 32.4])
    said = run(tmp_path, "./Loop", "-stopTime=60", code=255)
    assert "T is outside its trained range" in said.stdout
