"""Whether stored transitions fit an environment, and their rows in its layout. Local."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from gymnasium.spaces import Box

from gala_mpi.envs.environments import Simulators
from gala_mpi.envs.finite import LARGEST_OBSERVATION, LARGEST_REWARD
from gala_mpi.envs.space_json import describe_spaces, spaces_from
from gala_mpi.envs.spaces import ROUNDING, UNBOUNDED, Actions, Array, Observations
from gala_mpi.envs.transitions import transition_type

# Of a bound. A logger may have rounded it to float32.
RELATIVE_ROUNDING = float(np.finfo(np.float32).eps)


@dataclass(frozen=True)
class Spaces:
    """Those of some transitions. `flattened` names the parts that a wrapper has put into one Box, if that is known."""

    observations: Observations
    actions: Actions
    flattened: tuple[str, ...] = ()

    @classmethod
    def of(cls, simulators: Simulators) -> Spaces:
        """Without action masks."""
        return cls(simulators.observations.unmasked, simulators.actions, tuple(simulators.chain.flattened))

    @classmethod
    def read(cls, about: dict[str, Any]) -> Spaces:
        """The inverse of `described`. Raises ValueError."""
        seen, taken = spaces_from(about.get("spaces"))
        return cls(Observations.of(seen), Actions.of(taken), tuple(about.get("flattened", ())))

    @property
    def described(self) -> dict[str, Any]:
        """As JSON values."""
        return {"spaces": describe_spaces(self.observations.space, self.actions.space), "flattened": self.flattened}

    @property
    def row(self) -> np.dtype[np.void]:
        """The type of a transition."""
        return transition_type(self.observations, self.actions)

    def columns_in(self, other: Spaces, *, bounds: bool = True) -> Array:
        """Where each observed value lies in the rows of `other`. Raises ValueError, which names what differs."""
        for difference in self._differences(other, bounds):
            raise ValueError(f"{difference}; use transitions of the same environment and wrappers")
        parts = dict(zip(other.observations.boxes, other.observations.parts, strict=True))
        return np.concatenate([parts[name].start + np.arange(parts[name].size) for name in self.observations.boxes])

    def _differences(self, other: Spaces, bounds: bool) -> Iterator[str]:
        own, theirs = ({**one.observations.boxes, "action": one.actions.space} for one in (self, other))
        for name in theirs | own:
            here, there = own.get(name, "absent"), theirs.get(name, "absent")
            if isinstance(here, Box) and isinstance(there, Box) and here.shape == there.shape:
                ends = [np.array([box.low, box.high], float).clip(-UNBOUNDED, UNBOUNDED) for box in (here, there)]
                same = not bounds or np.allclose(ends[0], ends[1], atol=0)
            else:
                same = here == there
            if not same:
                yield " ".join(f"{name} is {there!s:.150} there, but {here!s:.150} here".split())
        if self.flattened and other.flattened and self.flattened != other.flattened:
            yield f"a wrapper flattens {', '.join(other.flattened)} there, but {', '.join(self.flattened)} here"

    def adopt(self, rows: Array, columns: Array) -> Array:
        """Foreign `rows` as its own, given their `columns_in`. Raises ValueError for a value that they cannot hold."""
        found = np.zeros(len(rows), self.row)
        for name in self.row.names or ():
            fill_column(found, name, rows[name][:, columns] if name.endswith("observation") else rows[name])
        for name in ("observation", "next_observation", "action", "reward"):
            # Nothing is learned from what follows a termination.
            values = found[name][~found["terminated"]] if name == "next_observation" else found[name]
            if not (
                np.abs(values.astype(float)) <= (LARGEST_REWARD if name == "reward" else LARGEST_OBSERVATION)
            ).all():
                raise ValueError(f"a value of {name} is not finite, or too large; remove that episode")
        return found

    def outside(self, rows: Array) -> Iterator[str]:
        """Yield a phrase if observations of `rows` (n,) leave their bounds, and one if actions do."""
        seen = [rows["observation"], rows["next_observation"][~rows["terminated"]]]
        if phrase := _outside(seen, self.observations):
            yield phrase
        if not isinstance(self.actions.space, Box):
            return
        if phrase := _outside([rows["action"]], Observations.of(self.actions.space)):
            yield phrase.replace("observation", "action", 1)


def _outside(arrays: list[Array], layout: Observations) -> str | None:
    """Describe the first column of the `arrays` (n, m) that leaves the bounds of `layout`, if there is one."""
    if not (arrays := [values for values in arrays if len(values)]):
        return None
    least = np.min([values.min(0) for values in arrays], 0).astype(float)
    greatest = np.max([values.max(0) for values in arrays], 0).astype(float)
    low, high = layout.bounds
    slack = ROUNDING + RELATIVE_ROUNDING * np.abs([least, greatest])
    for column in np.flatnonzero((least + slack[0] < low) | (greatest - slack[1] > high)):
        found = f"{layout.element(int(column))} ranges from {least[column]:g} to {greatest[column]:g}"
        return f"{found}, outside its bounds of {low[column]:g} to {high[column]:g}"
    return None


def fill_column(rows: Array, name: str, values: Array) -> None:
    """Set a column of `rows`. Real numbers may be rounded. Raises ValueError if any other value would change."""
    with np.errstate(over="ignore", invalid="ignore"):
        rows[name] = values
    kind = rows[name].dtype
    if kind.kind != "f" and kind != values.dtype and (changed := rows[name] != values).any():
        raise ValueError(f"{name} has the value {values[changed][0]}, which its type {kind} cannot hold")
