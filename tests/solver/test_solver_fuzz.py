"""Whatever bytes a solver sends, our end gives values of the declared shape, or one line. Seeded."""

import random
import struct
from collections import Counter

import numpy as np
import pytest

from gala_mpi.envs.solvers.solver_env import SolverEnv
from gala_mpi.envs.solvers.solver_process import SolverProcess
from gala_mpi.envs.solvers.solver_protocol import HEADER, Kind, body_of, message
from gala_mpi.user_code import SimulatorError

SPACES = message(Kind.SPACES, struct.pack("=4i4d", 3, 2, 0, 0, -1, -1, 1, 1))
RESULT = message(Kind.RESULT, struct.pack("=dq3f", 0.5, 0, 1, 2, 3))
EDGES = [struct.pack("=i", value) for value in (0, 1, -1, 2**24 + 1, 2**31 - 1, -(2**31))]
EDGES += [struct.pack("=d", value) for value in (np.nan, np.inf, -np.inf, 1e308, -1e308)]


def damaged(whole, rng):
    data = bytearray(whole)
    for _ in range(rng.randint(1, 2)):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0:
                del data[at:]
            case 1:
                data[at:at] = rng.randbytes(rng.randint(1, 40))
            case 2:
                data[at : at + 1] = rng.randbytes(1)
            case 3:
                edge = rng.choice(EDGES)
                at -= at % len(edge)
                data[at : at + len(edge)] = edge
            case 4:
                data[6:8] = struct.pack("=H", rng.randrange(11))
    if len(data) >= HEADER.size and rng.random() < 0.5:
        data[8:16] = struct.pack("=Q", len(data) - HEADER.size)
    return bytes(data)


class Replay:
    """Whole messages, as MPI delivers them."""

    name = "replay"

    def __init__(self, answers, _folder):
        self.answers = iter(answers)

    def greet(self, *_):
        return self.receive(Kind.SPACES)

    def receive(self, kind):
        return body_of(next(self.answers), kind)

    def send(self, _message):
        pass

    def close(self):
        pass


def over_a_socket(answers, folder):
    """A real process. It exits after a damaged answer, so that no case waits for the deadline."""
    script = ["exec <&$GALA_MPI_SOLVER_FD >&$GALA_MPI_SOLVER_FD"]
    for number, (answer, request_bytes) in enumerate(zip(answers, (32, 20, 32), strict=True)):
        (folder / str(number)).write_bytes(answer)
        script.append(f'head -c {request_bytes} > /dev/null; cat "$0/{number}"')
        if answer not in (SPACES, RESULT):
            break
    return SolverProcess(["bash", "-c", "\n".join(script), str(folder)], 60)


@pytest.mark.parametrize(("connect", "cases"), [(Replay, 5000), (over_a_socket, 120)])
def test_damaged_messages(connect, cases, tmp_path):
    rng, outcomes = random.Random(0), Counter()
    for _ in range(cases):
        answers = [SPACES, RESULT, RESULT]
        which = rng.randrange(3)
        answers[which] = damaged(answers[which], rng)
        try:
            with SolverEnv(connect(answers, tmp_path), 0, 0, b"") as env:
                first, _ = env.reset(seed=0)
                seen, *_ = env.step(np.zeros(2))
        except SimulatorError as error:
            assert str(error).startswith("solver instance 0 ") and str(error).isprintable(), answers
            outcomes["refused"] += 1
        else:
            assert [(len(one), one[:16]) for one in answers] == [
                (len(one), one[:16]) for one in (SPACES, RESULT, RESULT)
            ]
            assert (first.tobytes(), seen.tobytes()) == (answers[1][32:], answers[2][32:])
            assert env.observation_space.shape == (3,) and (env.action_space.low < env.action_space.high).all()
            outcomes["accepted"] += 1
    assert outcomes["refused"] > cases / 2 and outcomes["accepted"] > 0
