"""The base controller of a loaded policy, whose instances travel in the `state` of `predict`. Local."""

from __future__ import annotations

import inspect
import logging
from dataclasses import dataclass
from typing import Any

import numpy as np

from gala_mpi.config import EnvironmentConfig
from gala_mpi.envs.closures import is_stateful_closure
from gala_mpi.envs.controllers import Controllers
from gala_mpi.envs.corrected import Correction
from gala_mpi.envs.spaces import Actions, Array, Observations

# After so many calls in a row without a state, the caller has probably dropped it.
FRESH_CALLS = 10
log = logging.getLogger(__name__)


@dataclass
class ControllerState:
    """Of a batch of `count` episodes: an instance of the controller for each, and the policy's own state."""

    controllers: Controllers
    count: int
    recurrent: Array | None = None


class BaseControl:
    """Raises ConfigError if the controller cannot be found, or the spaces allow no correction."""

    def __init__(self, config: EnvironmentConfig, observations: Observations, actions: Actions) -> None:
        self.correction, self._fresh = Correction(config, observations, actions), 0
        self.controller = self.correction.controller
        self._has_checked = False

    def state(self, state: object, episode_start: Any, count: int) -> ControllerState:
        """A new one for None; else `state`, reset where an episode begins. Raises ValueError if it does not fit."""
        self._fresh = self._fresh + 1 if state is None else 0
        if self._fresh == FRESH_CALLS and (
            is_stateful_closure(self.controller) or not inspect.isroutine(self.controller)
        ):
            log.warning("predict starts the base controller anew at each call; pass it the state that it returned")
        if state is None:
            # A single episode shares its state with no other, and a twin's calls could disturb it.
            checked = count > 1 and not self._has_checked
            self._has_checked |= checked
            return ControllerState(self.correction.controllers(count, checked=checked), count)
        if not isinstance(state, ControllerState) or state.count != count:
            raise ValueError(
                f"state is not of {count} episodes of this policy; pass that of the previous call, or None"
            )
        if episode_start is not None:
            state.controllers.forget(np.broadcast_to(np.asarray(episode_start, np.bool_), count))
        return state
