"""Simulators that fail are rebuilt, as often as --max-env-restarts allows on a rank. Local.

A vector environment reports its failures. Here they are counted, the simulators are rebuilt, and their rows are
overwritten with the start of a new episode.
"""

from __future__ import annotations

import gc
import logging
import threading
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gala_mpi import output
from gala_mpi.envs.finite import flaws
from gala_mpi.envs.instance import Site
from gala_mpi.envs.rows import Failure, Info, RowVectorEnv, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.user_code import SimulatorError, note_progress, one_line

# Before each attempt to rebuild a simulator: a port or a licence may take a moment to come free.
PAUSES_S = (0, 0, 0.1, 0.2, 0.5, 1, 2, 4, 8, 15)
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Restart:
    """A simulator of this rank was rebuilt; of a lost worker `env_index` is the first. `reason` is one line."""

    env_index: int
    reason: str


class Restarts:
    """The restarts of a rank, at most `limit`. `events` has those that have not been taken yet."""

    def __init__(self, limit: int, site: Site) -> None:
        self.limit, self._site = limit, site
        self.events: list[Restart] = []
        self._used, self._lock = 0, threading.Lock()
        self._of_simulator: Counter[int] = Counter()

    def after_reset(self, env: RowVectorEnv, first: int, observations: Array, info: Info) -> None:
        """Rebuild the simulators of `env` that could not begin. The rank calls its first one `first`."""
        self._rebuild(env, first, with_flaws(env, first, observations, info), observations, info)

    def after_step(self, env: RowVectorEnv, first: int, stepped: Stepped) -> list[int]:
        """Rebuild the simulators that failed in a step; the indices of those whose step is broken.

        If one cannot be rebuilt after an episode's sound last step, the failures stay in the info. Else that raises.
        """
        observations, rewards, terminated, truncated, info = stepped
        wrong = list(flaws("rewards", rewards, env.observations))
        for row, final in enumerate(info.get("final_obs", ())):
            if final is not None and truncated[row] and not terminated[row]:
                wrong += [(row, text) for _, text in flaws("final observations", final[None], env.observations)]
        failures = with_flaws(env, first, observations, info, wrong)
        if not failures:
            return []
        broken = {row // env.agents for row, _ in wrong}
        finished = info.get("ended", {}).keys() - broken
        return sorted(broken | (self._rebuild(env, first, failures, observations, info, finished) - finished))

    def _rebuild(
        self,
        env: RowVectorEnv,
        first: int,
        failures: list[Failure],
        observations: Array,
        info: Info,
        finished: Collection[int] = (),
    ) -> set[int]:
        """Returns the indices of all simulators that have failed."""
        failed: set[int] = set()
        attempts: Counter[int] = Counter()
        while failures:
            failure = failures.pop(0)
            indices = failure.indices
            failed.update(indices)
            # A worker that is lost during a restart takes its other simulators along.
            failures = [other for other in failures if other.indices.start not in indices]
            try:
                with self._lock:
                    self._count(failure, first, attempts[indices.start])
            except Exception:
                if not any(index in finished for index in indices):
                    raise
                info["failures"] = [failure, *failures]
                return failed
            # The traceback holds the old simulator, and with it the sockets and files that it has not closed.
            failure.error.__traceback__ = failure.error.__cause__ = failure.error.__context__ = None
            if attempts[indices.start]:
                gc.collect()
            self._pause(PAUSES_S[attempts[indices.start]])
            attempts[indices.start] += 1
            failures = self._attempt(env, first, indices, observations, info) + failures
        return failed

    def _count(self, failure: Failure, first: int, attempts: int) -> None:
        """Raises the failure's error if there is to be no further restart."""
        if self._used == self.limit:
            raise advised(failure.error, f"this rank has used up --max-env-restarts {self.limit}")
        if attempts == len(PAUSES_S):
            raise advised(failure.error, f"--max-env-restarts gives up after {attempts} failed restarts in a row")
        self._used += 1
        self._of_simulator.update(first + index for index in failure.indices)
        reason = one_line(failure.error)
        self.events.append(Restart(first + failure.indices.start, reason))
        log.warning("simulator restart %d of %d: %s", self._used, self.limit, reason, extra=output.event("env_restart"))

    def _pause(self, pause_s: float) -> None:
        for _ in range(round(10 * pause_s)):
            note_progress()
            time.sleep(0.1)

    def _attempt(self, env: RowVectorEnv, first: int, indices: range, observations: Array, info: Info) -> list[Failure]:
        """Make and reset some simulators, and write their rows; what has failed in that."""
        counts = [self._of_simulator[first + index] for index in range(env.num_envs // env.agents)]
        if failures := env.rebuild(indices, counts):
            return failures
        seeds = [self._site.instance(first + index, count).seed for index, count in enumerate(counts)]
        (shown, begun), rows = env.begin(indices, seeds), env.rows_of(indices)
        observations[rows] = shown[rows]
        if "present" in begun:
            info["present"][rows] = begun["present"][rows]
        shown[: rows.start], shown[rows.stop :] = 0, 0
        return with_flaws(env, first, shown, begun)


def with_flaws(
    env: RowVectorEnv, first: int, observations: Array, info: Info, of_step: Sequence[tuple[int, str]] = ()
) -> list[Failure]:
    """The failures that `env` reports, and one for each other simulator with a value that is not finite.

    `of_step` has the flaws of a step's rewards and final observations.
    """
    failures: list[Failure] = info.pop("failures", [])
    for failure in failures:
        observations[env.rows_of(failure.indices)] = 0
    for row, text in (*of_step, *flaws("observations", observations, env.observations)):
        index = row // env.agents
        if not any(index in failure.indices for failure in failures):
            error = SimulatorError(f"simulator {first + index} of this rank {text}{env.last_words(index)}")
            failures.append(Failure(range(index, index + 1), error))
    return failures


def advised(error: Exception, advice: str) -> Exception:
    """`error` with advice: in its text if it is ours, else as a note."""
    if isinstance(error, SimulatorError):
        error.args = (f"{error}; {advice}",)
    else:
        error.add_note(advice)
    return error
