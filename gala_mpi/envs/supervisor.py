"""The life of a rank's simulators: their calls, their failures and restarts, and their end."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gala_mpi.envs.background import Background
from gala_mpi.envs.failed_resets import FailedResets
from gala_mpi.envs.instance import Site
from gala_mpi.envs.restarts import Restarts
from gala_mpi.envs.rows import Info, RowVectorEnv, Stepped
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.steps import Step
from gala_mpi.user_code import summary

log = logging.getLogger(__name__)


@dataclass
class Supervisor:
    """Makes all calls of the vector environments that `Simulators` has.

    Attributes:
        restarts: Rebuilds the simulators that fail. Unless it is given, none is rebuilt.
        advice: What is added to the error of a step.
        marking: The simulators' code runs within it, so that the programs that it starts end with the rank.
        background: Where the groups may step side by side, if they can.
        clean_up: Is called once they are closed.
        failed_resets: The errors of resets between episodes, which the next step raises.
    """

    restarts: Restarts = field(default_factory=lambda: Restarts(0, Site()))
    advice: str = ""
    marking: contextlib.AbstractContextManager[None] = field(default_factory=contextlib.nullcontext)
    background: Background[Step] | None = None
    clean_up: Callable[[], object] | None = None
    failed_resets: FailedResets = field(default_factory=FailedResets)

    def reset(self, groups: Sequence[RowVectorEnv], firsts: Sequence[int], seed: int) -> list[tuple[Array, Info]]:
        """Reset each group, whose first simulator has its number in `firsts`; returns observations and infos."""
        # The thread of a single group may be the caller, and would wait for itself.
        each = self.background.pool.map if self.background and len(groups) > 1 else map
        with self.marking:
            # Each simulator has a seed of its own, whichever group it is in.
            begun = list(each(lambda vector, first: vector.reset(seed=seed + first), groups, firsts))
            for vector, first, (observations, info) in zip(groups, firsts, begun, strict=True):
                if self.restarts.limit:
                    self.restarts.after_reset(vector, first, observations, info)
        return begun

    def step(
        self, vector: RowVectorEnv, group: int, first: int, actions: Array, stand_ins: Array
    ) -> tuple[Stepped, Sequence[int]]:
        """Step a group, and return what its vector gave and the indices of the simulators whose step is broken.

        Args:
            vector: The group's simulators.
            group: Its number.
            first: The number of its first simulator.
            actions: In the environment's own units, (n, ...).
            stand_ins: Real observations (n, ...), which a simulator shows once it has failed and cannot be rebuilt.
        """
        if self.failed_resets.errors:
            # Groups that take turns finish their round, so that its steps are counted.
            self.failed_resets.raise_error(group if group or self.background else None)
        with self.marking:
            stepped = vector.step(actions)
            broken = self.restarts.after_step(vector, first, stepped) if self.restarts.limit else ()
        if "ended" in stepped[4] and "late_reset" not in stepped[4]:
            return stepped, sorted(self.failed_resets.note(vector, group, first, stepped, stand_ins).union(broken))
        return stepped, broken

    def close(self, groups: Sequence[RowVectorEnv]) -> None:
        """Free the simulators. What goes wrong with that is a warning: all has been learned by then."""
        if self.background:
            self.background.settle()
        self.failed_resets.warn()
        for vector in groups:
            try:
                vector.close()
            except Exception as error:
                log.warning("the simulators could not be closed (%s)", summary(error))
        if self.background:
            self.background.pool.shutdown()
        if self.clean_up:
            self.clean_up()
