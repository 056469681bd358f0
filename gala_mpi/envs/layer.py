"""The base of all that wraps a rank's `Simulators`, such as the policy's view of them. Local."""

from __future__ import annotations

from typing import Any

from gala_mpi.envs.environments import Simulators, Step
from gala_mpi.envs.spaces import Array
from gala_mpi.envs.transitions import Transcriber


class Layer:
    """As `Simulators`: the `inner` ones answer whatever a subclass does not define.

    A `transcriber` is set on the outermost layer alone, so that transitions have what the policy sees and chooses.
    """

    def __init__(self, inner: Simulators) -> None:
        self._inner = inner
        self.transcriber: Transcriber | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def _transcribe_reset(self, shown: Array) -> None:
        if self.transcriber:
            self.transcriber.begin(shown)

    def _transcribe_step(self, step: Step, chosen: Array, group: int) -> None:
        if self.transcriber:
            rows = self._inner.rows(group)
            step.transitions = self.transcriber.note(rows, chosen, step.raw_rewards, step, step.finals)
