"""A simulator that fails in the reset after an episode has finished that episode's last step.

That step is returned, so that it is stored and counted, and the error is raised in the place of the next one.
"""

from __future__ import annotations

import logging

from gala_mpi.envs.finite import surely_fit
from gala_mpi.envs.restarts import collect_failures
from gala_mpi.envs.rows import RowVectorEnv, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.user_code import one_line

log = logging.getLogger(__name__)


class FailedResets:
    """The errors of resets between episodes, which the next step raises.

    A simulator that fails in such a reset has finished the episode's last step. That step is returned, so that it is
    stored and counted. `errors` are by group, and the thread of a group writes only that group's entry.
    """

    def __init__(self) -> None:
        self.errors: dict[int, Exception] = {}

    def note(self, env: RowVectorEnv, group: int, first: int, stepped: Stepped, stand_ins: Array) -> set[int]:
        """Keep the error of a step in which episodes have ended, and return the simulators whose step is broken.

        Args:
            env: The group's simulators.
            group: Its number.
            first: The number of its first simulator.
            stepped: What the step has given. The rows of simulators that have failed are overwritten.
            stand_ins: What those rows show then. They must be real observations, since statistics count them, and
                the policy acts on them once more.
        """
        observations, *_, info = stepped
        if "failures" not in info and surely_fit(observations):
            return set()
        reported = "failures" in info
        failures = collect_failures(env, first, observations, info)
        failed = {index for failure in failures for index in failure.indices}
        if not failures or not (reported or failed & info["ended"].keys()):
            return set()
        self.errors[group] = failures[0].error
        for failure in failures:
            rows = env.simulator_rows(failure.indices)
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
