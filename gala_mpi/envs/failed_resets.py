"""A simulator that fails in the reset after an episode has finished that episode's last step. Local.

That step is returned, so that it is stored and counted, and the error is raised in the place of the next one.
"""

from __future__ import annotations

import logging

from gala_mpi.envs.finite import surely_fit
from gala_mpi.envs.restarts import with_flaws
from gala_mpi.envs.rows import RowVectorEnv, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.user_code import one_line

log = logging.getLogger(__name__)


class FailedResets:
    """The `errors` that are yet to be raised, by group. The thread of a group writes only that group's entry."""

    def __init__(self) -> None:
        self.errors: dict[int, Exception] = {}

    def note(self, env: RowVectorEnv, group: int, first: int, stepped: Stepped, stand_ins: Array) -> set[int]:
        """Keep the error of a step in which episodes have ended; returns the simulators whose step is broken.

        The rank calls the group's first simulator `first`. Those that have failed show their rows of `stand_ins`,
        which must be real observations: statistics count them, and the policy acts on them once more.
        """
        observations, *_, info = stepped
        if "failures" not in info and surely_fit(observations):
            return set()
        reported = "failures" in info
        failures = with_flaws(env, first, observations, info)
        failed = {index for failure in failures for index in failure.indices}
        if not failures or not (reported or failed & info["ended"].keys()):
            return set()
        self.errors[group] = failures[0].error
        for failure in failures:
            rows = env.rows_of(failure.indices)
            observations[rows] = stand_ins[rows]
        return failed.difference(info["ended"])

    def raise_error(self, group: int | None = None) -> None:
        """Raise the error of this group, if it has one; with None, that of any group."""
        for failed in list(self.errors):
            if group in (failed, None):
                raise self.errors.pop(failed)

    def warn(self) -> None:
        """Log the errors that no step has raised, as the simulators are closed."""
        while self.errors:
            log.warning("a simulator has failed after its last step: %s", one_line(self.errors.popitem()[1]))
