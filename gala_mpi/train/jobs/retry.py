"""The retry policy of the job templates: when a job starts its ranks, waits, requeues or gives up.

It only decides. jobs/retry.sh observes and acts, because the scheduler's commands and signals exist on the host, while
this package may be in a container. Local, without I/O.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass
from enum import StrEnum, auto

from gala_mpi.exit_codes import EXIT_DIVERGED, EXIT_ERROR, EXIT_HELD, EXIT_LOST, EXIT_OK, EXIT_STOPPED
from gala_mpi.units import count_of

HELD_POLL_S = 30
# Ranks may outlive their launcher.
LINGER_POLL_S, LINGER_S = 5, 60
# A shell's exit codes for a command that it cannot run or find.
NO_COMMAND = (126, 127)


class Action(StrEnum):
    """What the job script does next."""

    START = auto()  # launch the ranks, and wait for the launcher
    WAIT = auto()  # for `State.pause_s`, or until a signal
    PROBE = auto()  # check whether all nodes answer
    REQUEUE = auto()  # or resubmit; where neither works, as RETURN
    RETURN = auto()  # with `State.code`
    REQUEUED = auto()  # the same, but Slurm has requeued the job: keep the state for its next start


class Phase(StrEnum):
    """Where the policy continues at the next call."""

    SURVEY = auto()  # before a job's first training, once for each of its runs
    READY = auto()
    LAUNCHED = auto()
    FAILED = auto()


@dataclass(frozen=True)
class Observation:
    """What the job script sees now. Copied templates send these fields by name: never rename or remove one."""

    out: str = ""
    scheduler: str = "slurm"
    restarts: int = 0
    ours: bool = False  # this job, or one that it continues, may have begun the run
    open_mpi: bool = False  # Open MPI's own launcher starts the ranks
    warned: bool = False  # of the time limit
    ended: bool = False  # SIGTERM or SIGINT has reached the script
    launched: int = 0  # the launcher's exit code
    nodes_answer: bool | None = None  # None until probed after this launch
    # From `gala-mpi status`, if there is a run.
    run_code: int | None = None
    run_segment: int | None = None
    run_steps: int = 0
    run_state: str = ""
    # From `scontrol show job`, if it answers.
    job_state: str = ""
    job_reason: str = ""
    job_restarts: int | None = None
    preempted: bool = False
    # Limits, which jobs/env.sh may set.
    held_s: int = 900
    most_idle: int = 3
    most_held: int = 20
    dead_node_s: int = 330  # Slurm notices a dead node within 300 s, PBS within 310 s
    # Scripts of 0.3.0 send neither.
    ends_all: bool = False  # the launcher ends all ranks when one fails, as beside an MPI solver
    run_signal: int = 0  # that stopped the run, from `gala-mpi status`

    @property
    def signalled(self) -> bool:
        return self.warned or self.ended

    @property
    def run_finished(self) -> bool:
        return self.run_code in (EXIT_OK, EXIT_LOST, EXIT_DIVERGED)

    @property
    def stopped_by_launcher(self) -> bool:
        """Whether the ranks may have stopped in order only because their launcher saw a failure.

        Open MPI's stops the others when it loses a node. srun sends SIGTERM before it kills; a user sends SIGUSR1.
        """
        terminated = self.ends_all and self.run_signal == signal.SIGTERM
        return self.run_code == EXIT_STOPPED and (self.open_mpi or terminated)

    @property
    def job_is_ending(self) -> bool:
        """Slurm may signal only the ranks. Its silence means nothing: the controller may be restarting."""
        return self.signalled or self.preempted or self.job_state not in ("RUNNING", "")


@dataclass
class State:
    """What the job script keeps between calls. The first four fields also outlast a requeue."""

    idle: int = 0  # consecutive starts without progress
    idle_at: int | None = None  # the steps that they did not pass
    held: int = 0  # consecutive starts that only waited for another job
    older: str = ""  # "SEGMENT FOLDER|..." of runs that had finished before this job
    phase: Phase = Phase.READY
    steps_before: int = 0
    segment_before: int | None = None
    waited_s: int = 0
    lingered_s: int = 0
    pause_s: int = 0
    code: int = EXIT_OK


class Policy:
    """One decision. `decide` updates `state`, and leaves lines for the job's log in `messages`."""

    def __init__(self, state: State, seen: Observation) -> None:
        self.state, self.seen = state, seen
        self.messages: list[str] = []

    def decide(self) -> Action:
        """The job script's next action."""
        match self.state.phase:
            case Phase.SURVEY:
                return self._survey()
            case Phase.READY:
                return self._before_launch()
            case Phase.LAUNCHED:
                return self._after_launch()
            case Phase.FAILED:
                return self._after_failure()

    def _survey(self) -> Action:
        """A run that had finished before this job is to train on, with the job's larger budget."""
        state, seen = self.state, self.seen
        if seen.run_finished:
            state.older = f"{state.older}|{seen.run_segment} {seen.out}".removeprefix("|")
        return Action.RETURN

    def _before_launch(self) -> Action:
        state, seen = self.state, self.seen
        state.steps_before = seen.run_steps
        if seen.run_finished and seen.ours and f"|{seen.run_segment} {seen.out}|" not in f"|{state.older}|":
            self.messages.append(f"{seen.out}: has ended already")
            state.code = seen.run_code or EXIT_OK
            return Action.RETURN
        if seen.run_code == EXIT_HELD:
            return self._wait_for_holder()
        if seen.signalled:
            return self._finish(EXIT_STOPPED)
        state.phase, state.segment_before, state.lingered_s = Phase.LAUNCHED, seen.run_segment, 0
        return Action.START

    def _after_launch(self) -> Action:
        """The run's record outranks the launcher, which may return 0 after a signal, or 137 for one killed rank."""
        state, seen = self.state, self.seen
        if seen.run_code is None or seen.run_segment == state.segment_before:
            return self._never_began()
        if seen.run_code == EXIT_HELD and state.lingered_s < LINGER_S:
            state.lingered_s += LINGER_POLL_S
            return self._wait(LINGER_POLL_S, Phase.LAUNCHED)
        code, killed = seen.run_code, seen.run_state == "killed"
        if seen.stopped_by_launcher:
            killed = True
        elif killed and seen.launched > EXIT_HELD:
            code = seen.launched
        if code > EXIT_HELD and seen.job_is_ending:
            return self._finish(EXIT_STOPPED)
        if killed:
            cause = f"{seen.out}: was killed at {seen.run_steps} steps (exit code {code})"
            return self._retry(code, f"{cause}; resuming from its checkpoints")
        return self._wait_for_holder() if code == EXIT_HELD else self._finish(code)

    def _never_began(self) -> Action:
        seen = self.seen
        code = seen.launched or EXIT_ERROR
        if (code > EXIT_HELD or code == EXIT_ERROR) and seen.job_is_ending:
            return self._finish(EXIT_STOPPED)
        if code != EXIT_ERROR:
            # MPICH can fail by chance, when Slurm truncates one of its PMI messages.
            transient = code > EXIT_HELD and code not in (EXIT_STOPPED, *NO_COMMAND)
        elif seen.open_mpi and seen.restarts:
            # On a node that has just come back, Slurm may take the daemon for a leftover, and kill it.
            transient = True
        elif seen.nodes_answer is None:
            # Launchers also return 1 for a dead node.
            return Action.PROBE
        else:
            transient = not seen.nodes_answer
        if transient:
            return self._retry(code, f"MPI did not start (exit code {code}); retrying")
        return self._wait_for_holder() if code == EXIT_HELD else self._finish(code)

    def _retry(self, code: int, message: str) -> Action:
        if not self._count_start():
            return self._finish(code)
        self.messages.append(message)
        self.state.phase = Phase.FAILED
        return Action.PROBE

    def _after_failure(self) -> Action:
        """The scheduler moves a job off a dead node once it notices: the starts must not be used up before."""
        seen = self.seen
        # Only Slurm's nodes can be probed. Elsewhere, wait before the last start.
        unsure = seen.scheduler != "slurm" and self.state.idle + 1 == seen.most_idle
        if seen.signalled or (seen.nodes_answer and not unsure):
            return self._before_launch()
        self.messages.append(
            f"a node may be dead: waiting for {seen.scheduler} to find it, {seen.dead_node_s} s at most"
        )
        return self._wait(seen.dead_node_s, Phase.READY)

    def _wait_for_holder(self) -> Action:
        if self.seen.signalled or self.state.waited_s >= self.seen.held_s:
            return self._finish(EXIT_HELD)
        self.messages.append(f"another job is still using {self.seen.out}: waiting for it")
        self.state.waited_s += HELD_POLL_S
        return self._wait(HELD_POLL_S, Phase.READY)

    def _wait(self, pause_s: int, then: Phase) -> Action:
        self.state.pause_s, self.state.phase = pause_s, then
        return Action.WAIT

    def _finish(self, code: int) -> Action:
        """No further launch in this allocation."""
        state, seen = self.state, self.seen
        state.code = code
        if code == EXIT_STOPPED and self._may_requeue(held=False):
            state.held = 0
            # Early preemption is not the job's fault.
            excused = seen.preempted and not seen.warned
            return Action.REQUEUE if excused or self._count_start() else Action.RETURN
        if code == EXIT_HELD and self._may_requeue(held=True):
            state.idle, state.held = 0, state.held + 1
            if state.held < seen.most_held:
                return Action.REQUEUE
            self.messages.append(
                f"another job has been using {seen.out} for {count_of(state.held, 'start')} of this one"
            )
            return Action.RETURN
        if seen.run_steps > state.steps_before or seen.run_finished:
            state.idle = state.held = 0
        return Action.RETURN if seen.job_restarts in (None, seen.restarts) else Action.REQUEUED

    def _count_start(self) -> bool:
        """Count this start if it made no progress; returns whether another is allowed."""
        state, steps = self.state, self.seen.run_steps
        # A start that the scheduler killed may have made progress without recording it here.
        if state.idle_at is not None and state.steps_before > state.idle_at:
            state.idle = 0
        state.idle_at = steps
        state.idle = 0 if steps > state.steps_before else state.idle + 1
        if state.idle < self.seen.most_idle:
            return True
        if state.idle == 1:
            self.messages.append(
                f"the last start made no progress beyond {steps} steps: giving up; see its output above"
            )
            return False
        self.messages.append(
            f"the last {state.idle} starts made no progress beyond {steps} steps: giving up; see their output above"
        )
        return False

    def _may_requeue(self, *, held: bool) -> bool:
        """Yes at the time limit, after preemption, or behind another job; no if cancelled or requeued already."""
        seen = self.seen
        if seen.scheduler != "slurm":
            return not seen.ended and (seen.warned or held)
        if not seen.job_state:
            return seen.warned and not seen.ended
        if seen.job_restarts != seen.restarts:
            return False
        # During the grace period the job still runs. After it, PreemptMode=CANCEL does not requeue by itself.
        if seen.preempted and seen.job_state != "CANCELLED":
            return True
        wanted = seen.warned or (held and not seen.ended)
        return wanted and (seen.job_state == "RUNNING" or seen.job_reason == "TimeLimit")
