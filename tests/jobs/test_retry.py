"""The retry policy, decision by decision, and the protocol by which job scripts call it."""

import os
import random
import signal
import subprocess
import sys

import pytest

from gala_mpi.train.jobs.retry import JobAction, Observation, Phase, RetryPolicy, State, answer, main

RUNNING = {"out": "run", "job_state": "RUNNING", "job_restarts": 0}
SILENT = {"job_state": "", "job_restarts": None}
PBS = SILENT | {"scheduler": "pbs"}
STOPPED = {"run_code": 75, "run_segment": 0, "run_steps": 100, "launched": 75}
KILLED = STOPPED | {"run_state": "killed", "launched": 137}
TERMINATED = STOPPED | {"ends_all": True, "run_signal": signal.SIGTERM, "launched": 137}


def decide(state, **seen):
    return RetryPolicy(state, Observation(**RUNNING | seen)).decide()


@pytest.mark.parametrize(
    ("seen", "action"),
    [
        ({}, "return"),
        ({"ended": True}, "return"),
        ({"warned": True}, "requeue"),
        ({"warned": True, "job_state": "CANCELLED"}, "return"),
        ({"warned": True, "ended": True, "job_state": "COMPLETING", "job_reason": "TimeLimit"}, "requeue"),
        ({"warned": True, "job_restarts": 1}, "requeued"),
        ({"preempted": True}, "requeue"),
        ({"preempted": True, "open_mpi": True}, "requeue"),
        ({"preempted": True, "ended": True, "job_state": "PREEMPTED"}, "requeue"),
        ({"preempted": True, "job_state": "CANCELLED"}, "return"),
        (KILLED | {"warned": True}, "requeue"),
        (KILLED | {"job_state": "CANCELLED"}, "return"),
        (TERMINATED | {"ends_all": False}, "return"),
        (TERMINATED | {"run_signal": signal.SIGUSR1}, "return"),
        (TERMINATED | {"ended": True}, "return"),
        (TERMINATED | {"job_state": "CANCELLED"}, "return"),
        (TERMINATED | {"warned": True}, "requeue"),
        (TERMINATED | {"preempted": True}, "requeue"),
        (SILENT | {"warned": True}, "requeue"),
        (SILENT | {"warned": True, "ended": True}, "return"),
        (PBS | {"warned": True}, "requeue"),
        (PBS | {"warned": True, "ended": True}, "return"),
        ({"run_code": None, "launched": 0, "warned": True}, "requeue"),
    ],
)
def test_a_stopped_run_is_requeued_unless_a_user_ended_it(seen, action):
    state = State(phase=Phase.LAUNCHED)
    assert (decide(state, **STOPPED | seen), state.code) == (action, 75)


@pytest.mark.parametrize("code", range(6))
def test_a_recorded_end_outranks_the_launcher_and_the_time_limit(code):
    state = State(phase=Phase.LAUNCHED, idle=2, held=5)
    assert decide(state, **STOPPED | {"run_code": code, "launched": 137, "warned": True}) == "return"
    assert (state.code, state.idle, state.held) == (code, 0, 0)


@pytest.mark.parametrize(
    ("seen", "retried"),
    [
        *(({"launched": code}, False) for code in (0, 1, 2, 75, 126, 127)),
        ({"launched": 15}, True),
        ({"launched": 1, "nodes_answer": False}, True),
        ({"launched": 1, "open_mpi": True}, False),
        ({"launched": 1, "open_mpi": True, "restarts": 1}, True),
        (KILLED, True),
        (KILLED | SILENT, True),
        (STOPPED | {"open_mpi": True}, True),
        (TERMINATED, True),
    ],
)
def test_only_failures_that_may_pass_are_retried(seen, retried):
    state = State(phase=Phase.LAUNCHED)
    assert decide(state, **{"nodes_answer": True} | seen) == ("probe" if retried else "return")
    assert decide(state, nodes_answer=True) == "start" if retried else state.code != 0


@pytest.mark.parametrize(
    ("idle", "seen", "action"),
    [
        (1, {"nodes_answer": False}, "wait"),
        (1, {"nodes_answer": False, "warned": True}, "requeue"),
        (2, {"nodes_answer": True}, "start"),
        (1, PBS | {"nodes_answer": True}, "start"),
        (2, PBS | {"nodes_answer": True}, "wait"),
    ],
)
def test_a_dead_node_is_waited_for_but_not_past_the_time_limit(idle, seen, action):
    state = State(phase=Phase.FAILED, idle=idle)
    assert (decide(state, **seen), state.pause_s) == (action, 330 * (action == "wait"))


@pytest.mark.parametrize(("phase", "expected_s"), [(Phase.READY, 900), (Phase.LAUNCHED, 960)])
@pytest.mark.parametrize(("held", "last"), [(18, "requeue"), (19, "return")])
def test_waiting_for_a_run_in_use_is_bounded(phase, expected_s, held, last):
    state, waited_s = State(phase=phase, held=held), 0
    while (action := decide(state, run_code=6, run_segment=0)) == "wait" and waited_s <= expected_s:
        waited_s += state.pause_s
    assert (action, waited_s, state.code) == (last, expected_s, 6)


@pytest.mark.parametrize(
    ("out", "segment", "action"), [("a b", 11, "start"), ("a b", 1, "return"), ("a", 11, "return")]
)
def test_a_finished_run_trains_on_only_if_it_finished_before_the_job(out, segment, action):
    state = State(phase=Phase.SURVEY)
    for name, code in (("a b", 0), ("a", 75), ("c", 3)):
        decide(state, out=name, run_code=code, run_segment=11)
    assert decide(State(older=state.older), out=out, ours=True, run_code=0, run_segment=segment) == action


def test_no_sequence_of_failures_gets_more_than_three_starts_without_progress():
    chance, counts = random.Random(1), set()
    for _ in range(300):
        state, seen, starts = State(), dict(STOPPED), 0
        for _ in range(30):
            action = decide(state, **seen)
            if action == JobAction.START:
                starts += 1
                seen |= {"launched": chance.choice([0, 1, 15, 137]), "warned": chance.random() < 0.3}
                seen |= {"run_state": "killed", "run_segment": seen["run_segment"] + chance.randrange(2)}
                seen["nodes_answer"] = None
            elif action == JobAction.PROBE:
                seen["nodes_answer"] = chance.random() < 0.5
            elif action == JobAction.REQUEUE:
                state, seen["warned"] = State(state.idle, state.idle_at), False
            elif action == JobAction.RETURN:
                break
        assert action == JobAction.RETURN and state.code != 0
        counts.add(starts)
    assert counts == {1, 2, 3}


def test_a_call_gets_the_new_state_and_then_the_action():
    call = """2 phase=launched idle=2 idle_at=50 held=4 older= steps_before=50 segment_before=0 waited_s=0 lingered_s=0
        pause_s=0 code=0 out=a=b scheduler=slurm restarts=1 ours=1 open_mpi= warned=1 ended= launched=0 nodes_answer=
        run_code=75 run_segment=1 run_steps=90 run_state=stopped job_state=RUNNING job_reason= job_restarts=1 preempted=
        held_s=900 most_idle= most_held= dead_node_s="""
    *state, action = answer(call.split())
    assert action == "retry:do requeue"
    assert {f"retry:set {one}" for one in ("idle=0", "idle_at=90", "held=0", "older=", "code=75", "pause_s=0")} < {
        *state
    }


@pytest.mark.parametrize(("call", "said"), [("1", "jobs init"), ("2 new=1", "jobs init"), ("2 idle=x", "idle: inv")])
def test_a_call_that_is_not_understood_gets_no_action(call, said, capsys):
    assert main(call.split()) == 2
    (line,) = capsys.readouterr().out.strip().splitlines()
    assert line.startswith("retry:refuse ") and said in line


def test_it_imports_nothing_slow_and_returns_any_path_unchanged():
    out = b"caf\xe9 $(x) 'a'"
    command = [sys.executable, "-Ximporttime", "-m", main.__module__, "2", "run_code=6", os.fsdecode(b"out=" + out)]
    done = subprocess.run(command, capture_output=True, check=True, timeout=120)
    assert b"still using " + out + b": waiting" in done.stdout
    assert not {b"torch", b"mpi4py", b"numpy", b"tyro"} & set(done.stderr.split())
