"""The ranks of an MPI solver that serve one learner, and their division into instances. Local.

Every request goes to each rank of an instance, so that CLOSE reaches a rank whatever the others do. The first rank
answers, and any rank may report a failure. Answers carry the instance's number + 1 as their tag; all else has tag 0.
"""

from __future__ import annotations

import threading

from mpi4py import MPI

from gala_mpi.envs.solvers.solver_protocol import WELCOME, Kind, SolverError, body_of, message, silence
from gala_mpi.mpi.waiting import wait_until

# After a failure, some ranks of the instance may wait for the others for ever.
CLOSE_AFTER_FAILURE_S = 5.0
CLOSE_UNUSED_WITHIN_S = 60.0


class RankPool:
    """The solver's `ranks` in `comm`. The first of them is number `first` among all ranks of the solver."""

    def __init__(self, comm: MPI.Intracomm, ranks: list[int], first: int) -> None:
        self._comm, self._ranks, self._first = comm, ranks, first
        self._instances: dict[int, SolverRanks] = {}
        self._sending: list[MPI.Request] = []
        self._receiving: dict[int, tuple[MPI.Request, int, bytearray]] = {}
        self._status = MPI.Status()
        # Groups of simulators may step in threads of their own.
        self._lock = threading.Lock()

    def take(self, number: int, instances: int, timeout_s: float) -> SolverRanks:
        """One of so many instances of equal size, until it is closed. Raises SolverError."""
        size, rest = divmod(len(self._ranks), instances)
        if any(
            one.taken and (place == number or rest or len(one.ranks) != size) for place, one in self._instances.items()
        ):
            raise SolverError("all ranks of the solver are in use; close its other simulators first")
        if rest:
            raise SolverError(
                f"each rank of gala-mpi has {len(self._ranks)} of the solver's ranks, which cannot form {instances} "
                f"equal instances; give --simulators a divisor of {len(self._ranks)}"
            )
        if any(len(one.ranks) != size for one in self._instances.values()):
            raise SolverError("the solver's ranks cannot be divided anew within a job; keep the number of simulators")
        if number not in self._instances:
            ranks = self._ranks[number * size : (number + 1) * size]
            self._instances[number] = SolverRanks(self, ranks, self._first + number * size, number + 1)
        instance = self._instances[number]
        instance.taken, instance.timeout_s = True, timeout_s
        return instance

    def post(self, ranks: list[int], sent: bytes) -> None:
        """Begin to send a message to each of these ranks."""
        with self._lock:
            self._sending = [request for request in self._sending if not request.Test()]
            self._sending += [self._comm.Isend([sent, MPI.BYTE], rank) for rank in ranks]

    def poll(self, tag: int) -> tuple[int, bytearray] | None:
        """The sender and the bytes of the next message with this tag, if it has arrived whole."""
        with self._lock:
            if tag not in self._receiving:
                found = self._comm.Improbe(MPI.ANY_SOURCE, tag, self._status)
                if found is None:
                    return None
                room = bytearray(self._status.Get_count(MPI.BYTE))
                self._receiving[tag] = found.Irecv([room, MPI.BYTE]), self._status.source, room
            return self._receiving.pop(tag)[1:] if self._receiving[tag][0].Test() else None

    def close(self) -> list[int]:
        """Tell all ranks to leave their main loops; returns those that have not called gala_close in time."""
        self.post(self._ranks, message(Kind.CLOSE))
        waiting, instances = set(self._ranks), self._instances.values()

        def closed() -> bool:
            for instance in instances:
                # A late answer must be taken for its sender to go on.
                self.poll(instance.tag)
            while found := self.poll(0):
                waiting.discard(found[0])
            return not waiting

        timeout_s = max((one.timeout_s for one in instances), default=CLOSE_UNUSED_WITHIN_S)
        wait_until(closed, timeout_s if all(one.idle for one in instances) else CLOSE_AFTER_FAILURE_S)
        return sorted(waiting)

    def release(self) -> None:
        """Let the ranks return from gala_close."""
        self.post(self._ranks, message(Kind.RELEASE))
        wait_until(lambda: MPI.Request.Testall(self._sending), CLOSE_UNUSED_WITHIN_S)


class SolverRanks:
    """A `Channel` to the ranks of one instance. MPI cannot start them again: a restart reuses them, if they answer."""

    def __init__(self, pool: RankPool, ranks: list[int], first: int, tag: int) -> None:
        self._pool, self.ranks, self._first, self.tag = pool, ranks, first, tag
        self.name = f"world rank {ranks[0]}" if len(ranks) == 1 else f"world ranks {ranks[0]} to {ranks[-1]}"
        self.taken, self.idle, self.timeout_s = False, True, 0.0
        self._spaces: bytes | None = None
        self._failure = "has not answered"

    def greet(self, index: int, seed: int, folder: bytes) -> bytes:
        """Tell the instance which it is, the first time; returns the body of its SPACES. Raises SolverError."""
        if not self.idle:
            raise SolverError(f"{self._failure} (MPI cannot restart its ranks)")
        if self._spaces is None:
            self.send(message(Kind.WELCOME, WELCOME.pack(index, seed, self._first, len(self.ranks)) + folder))
            self._spaces = self.receive(Kind.SPACES)
        return self._spaces

    def send(self, message: bytes) -> None:
        """Begin to send a request to all ranks."""
        self.idle = False
        self._pool.post(self.ranks, message)

    def receive(self, kind: Kind) -> bytes:
        """The body of the answer. Raises SolverError."""
        found: tuple[int, bytearray] | None = None

        def arrived() -> bool:
            nonlocal found
            found = self._pool.poll(self.tag)
            return found is not None

        wait_until(arrived, self.timeout_s)
        try:
            if found is None:
                raise SolverError(silence(kind, self.timeout_s))
            body = body_of(found[1], kind)
        except SolverError as error:
            self._failure = str(error)
            raise
        self.idle = True
        return body

    def close(self) -> None:
        """Return the instance to the pool."""
        self.taken = False
