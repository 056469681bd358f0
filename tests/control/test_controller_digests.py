"""An edit of a base controller's code or gains is noticed wherever a run loads it again, and no other edit is."""

import linecache
import re
import sys
from contextlib import nullcontext
from dataclasses import replace
from importlib import import_module

import pytest
from learned import Alone

import gala_mpi
from gala_mpi.control.controller_digests import check_unedited, digests_of
from gala_mpi.errors import UsageError
from gala_mpi.runs.controller_file import CONTROLLER_FILE, write_digests
from gala_mpi.runs.run_folder import create_run
from gala_mpi.settings import EnvironmentConfig, RecordConfig, RunConfig, TrainConfig
from gala_mpi.train.assembly.replay import load_prior
from gala_mpi.train.assembly.replayed_controllers import controller_differences

SOURCES = {
    "edited_law.py": '''
import functools, pathlib
import numpy as np
import edited_gains
LIMIT = 1.5
LOG = []
def limited(value):
    return np.clip(value, -LIMIT, LIMIT)
class Base:
    weights = np.array([1.0, 0.25, 0.0])
class PI(Base):
    def __init__(self, ki=0.125):
        self.ki = ki
        self.bias = float(pathlib.Path(__file__).with_name("bias.txt").read_text())
    def __call__(self, observation):
        """The law."""
        LOG.append(1)
        return limited(edited_gains.KP * self.weights @ observation + self.bias)  # a remark
def unrelated():
    return 17
def make(gain):
    return lambda observation: gain * observation[0]
closure = make(0.75)
bound = functools.partial(lambda gain, observation: gain, 0.375)
tuned = PI(0.0625)
class Integrator:
    def __init__(self):
        self.gain = 0.875
        self.reset()
    def reset(self):
        self.total = 0.0
    def __call__(self, observation):
        self.total += observation[0]
        self.last = observation
        return self.gain * self.total
integrator = Integrator()
TOTAL = 0.0
def integrating(observation):
    global TOTAL
    TOTAL += observation[0]
    return TOTAL
''',
    "edited_gains.py": "KP = 2.5\n",
    "bias.txt": "0.03125",
}
ALONE = Alone()
CHANGED = "has changed"


@pytest.fixture
def edit(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(old="", new=""):
        assert any(old in text for text in SOURCES.values())
        for name, text in SOURCES.items():
            (tmp_path / name).write_text(text.replace(old, new))
            sys.modules.pop(name.removesuffix(".py"), None)
        linecache.clearcache()

    write()
    yield write
    write()


@pytest.mark.parametrize(
    ("name", "old", "new", "part"),
    [
        ("PI", "+ self.bias", "- self.bias", "__call__()"),
        ("PI", "1.5", "1.25", "LIMIT"),
        ("PI", "-LIMIT", "0", "limited()"),
        ("PI", "0.25, 0.0", "0.25, 0.5", "Base.weights"),
        ("PI", "0.125", "0.5", "self.ki"),
        ("PI", "2.5", "2", "edited_gains.KP"),
        ("PI", "0.03125", "0", "self.bias"),
        ("tuned", "0.0625", "1", "self.ki"),
        ("closure", "0.75", "1", "gain"),
        ("closure", "observation[0]", "observation[1]", "<lambda>"),
        ("bound", "0.375", "1", "the controller"),
        ("PI", "a remark", "another\n\n", None),
        ("PI", "The law.", "Proportional.", None),
        ("PI", "return 17", "return 18", None),
    ],
)
def test_only_an_edit_of_what_it_uses_is_named(edit, tmp_path, name, old, new, part):
    write_digests(tmp_path, digests_of(f"edited_law:{name}"))
    edit(old, new)
    with pytest.raises(UsageError, match=re.escape(part)) if part else nullcontext():
        check_unedited(tmp_path, f"edited_law:{name}")


@pytest.mark.parametrize("name", ["edited_law:PI", "edited_law:integrating", "edited_law:integrator"])
def test_a_log_that_fills_or_a_state_that_moves_is_no_edit(edit, tmp_path, name):
    write_digests(tmp_path, digests_of(name))
    sys.modules["edited_law"].PI()([0, 0, 0])
    sys.modules["edited_law"].integrating([1, 0, 0])
    sys.modules["edited_law"].integrator([1, 0, 0])
    assert check_unedited(tmp_path, name) == digests_of(name)


def test_an_object_that_was_used_before_training_matches_a_new_one_but_not_another_gain(edit, tmp_path):
    import_module("edited_law").integrator([1, 0, 0])
    write_digests(tmp_path, digests_of("edited_law:integrator"))
    edit()
    check_unedited(tmp_path, "edited_law:integrator")
    import_module("edited_law").integrator.gain = 2
    with pytest.raises(UsageError, match=r"self\.gain"):
        check_unedited(tmp_path, "edited_law:integrator")


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1}', '{"format": 2, "digests": {}}'])
def test_a_damaged_or_newer_record_is_one_line(edit, tmp_path, text):
    (tmp_path / CONTROLLER_FILE).write_text(text)
    with pytest.raises(UsageError, match=rf"{CONTROLLER_FILE} cannot be read[^\n]+\Z"):
        check_unedited(tmp_path, "edited_law:PI")


def test_replay_from_notices_another_controller(edit, tmp_path, caplog):
    own = EnvironmentConfig("Pendulum-v1", base_controller="edited_law:PI")
    earlier = create_run(TrainConfig(environment=own, record=RecordConfig(out=tmp_path / "earlier")), ALONE)
    write_digests(earlier.folder, digests_of("edited_law:PI"))

    def said(source=earlier.folder, **changes):
        return controller_differences(source, replace(own, **changes))

    assert not said()
    assert not said(tmp_path / "gone")
    assert "edited_law:PI there" in said(base_controller="edited_law:closure")
    assert "--max-correction is" in said(earlier.folder / "transitions", max_correction=0.123)
    edit("2.5", "3")
    new = RunConfig(replay_from=(str(earlier.folder),))
    with pytest.raises(UsageError, match="has been edited"):
        load_prior(TrainConfig(new, own), None, 10)
    assert load_prior(TrainConfig(replace(new, resume=tmp_path), own), None, 10) == ([], [])
    assert "continues without it" in caplog.text


@pytest.mark.extended
def test_resume_eval_and_load_policy_notice_it(edit, one_mpi, tmp_path):
    run, name = tmp_path / "run", "edited_law:PI"

    def train(*args):
        return one_mpi.run(1, "-m", "gala_mpi", "train", "--base-controller", name, *args, cwd=tmp_path)

    def load():
        return gala_mpi.load_policy(run, base_controller=name)

    def evaluate():
        return gala_mpi.evaluate(run, base_controller=name, episodes=1, max_episode_steps=2)

    done = train("--env=Pendulum-v1", "--simulators=2", "--batch-steps=16", "--total-steps=16", "--out=run")
    assert done.returncode == 0 and load() and evaluate().episodes, done.stderr
    edit("2.5", "3")
    for use in (load, evaluate):
        with pytest.raises(UsageError, match=CHANGED):
            use()
    done = train("--resume=run", "--total-steps=32")
    assert done.returncode == 2 and CHANGED in done.stderr and not (run / "config.1.toml").exists()
    edit()
    assert train("--resume=run", "--total-steps=32").returncode == 0
    # As a run of a version that kept no record.
    (run / CONTROLLER_FILE).unlink()
    edit("2.5", "4")
    assert load() and evaluate().episodes
