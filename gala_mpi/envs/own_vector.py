"""The vector of simulators that an environment brings itself, held to what Gymnasium's interface says.

Gymnasium looks at nothing that such a vector gives. Here each array is looked at once a step, and copied: a vector may
write the next step over it.

This is the only place that knows Gymnasium's autoreset modes. A vector that resets in the next step cannot be made to
reset a single simulator sooner: only Gymnasium's own vectors take a `reset_mask`, and others would reset all. So its
last observation is reported as that of any other vector, and the step that only resets as a `late_reset`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode, SyncVectorEnv, VectorEnv
from gymnasium.vector.utils import iterate

from gala_mpi.envs.info_values import InfoValues
from gala_mpi.envs.masks import offers_mask
from gala_mpi.envs.ownership import claim
from gala_mpi.envs.rows import FLAGS, NUMBERS, RESET, STEP, MisfitError, Playing, RowVectorEnv, parts
from gala_mpi.envs.signatures import adapt_resets
from gala_mpi.envs.spaces import Array, Observations, SpaceError, fitted
from gala_mpi.envs.wrapper_chain import Chain
from gala_mpi.user_code import SimulatorError, summary

MODES = (AutoresetMode.NEXT_STEP, AutoresetMode.SAME_STEP)


def _name() -> str:
    return "the environment's own vector of simulators"


class OwnVectorEnv(RowVectorEnv):
    """`env` with observations as rows of `spaces`. It resets by itself, in the same step or the next.

    Raises SimulatorError if it resets otherwise, or gives what it should not; SpaceError if there are no rows for it.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], keys: Sequence[str] = ()) -> None:
        adapt_resets(env)
        for one in getattr(env.unwrapped, "envs", ()) if isinstance(env.unwrapped, SyncVectorEnv) else ():
            claim(one, self)
        self._values, self._all = InfoValues(keys), np.ones(env.num_envs, np.bool_)
        self._env, self.num_envs, self.spec = env, env.num_envs, env.spec
        self.single_observation_space, self.single_action_space = env.single_observation_space, env.single_action_space
        self.observations, self.chain = Observations.of(self.single_observation_space), Chain.of(env)
        mode = env.metadata.get("autoreset_mode")
        if mode not in MODES:
            raise SimulatorError(f"{_name()} resets by {mode}; expected {MODES[0]} or {MODES[1]}")
        # If it resets in the next step: the rows in which that step will only reset.
        self._due = np.zeros(env.num_envs, np.bool_) if mode is AutoresetMode.NEXT_STEP else None

    @classmethod
    def make(cls, env: str, count: int, options: dict[str, Any], keys: Sequence[str] = ()) -> OwnVectorEnv:
        """The vector entry point of a Gymnasium id. Raises SimulatorError if it cannot be made."""
        try:
            with Playing(_name):
                made = gymnasium.make_vec(env, count, **{"vectorization_mode": "vector_entry_point"} | options)
                try:
                    return cls(made, keys)
                except BaseException:
                    made.close()
                    raise
        except (SimulatorError, SpaceError):
            raise
        except Exception as error:
            raise SimulatorError(f"{_name()} cannot be made ({summary(error)})") from error

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Array, dict[str, Any]]:
        """Begin an episode in every simulator."""
        with Playing(_name):
            observations, told = parts(self._env.reset(seed=seed, options=options), "reset", RESET)
            self._values.take(range(self.num_envs))
            self._values.note_vector(told, self._all)
            if self._due is not None:
                self._due = np.zeros_like(self._due)
            info = {"masks": offers_mask(self._env, observations, told)}
            return self._encode(observations, "reset"), info | self._lives(told)

    def step(self, actions: Array) -> tuple[Array, Array, Array, Array, dict[str, Any]]:
        """Take `actions` (N, ...)."""
        with Playing(_name):
            found = parts(self._env.step(actions), "step", STEP)
            observations, rewards = self._encode(found[0], "step"), self._column("rewards", found[1], NUMBERS)
            terminated = self._column("terminated", found[2], FLAGS).astype(np.bool_)
            truncated = self._column("truncated", found[3], FLAGS).astype(np.bool_)
            info = self._lives(found[4])
            if self._due is not None:
                # A row that only resets belongs to no episode: neither its reward nor its flags count.
                info["late_reset"] = due = self._due
                rewards[due] = terminated[due] = truncated[due] = 0
                self._due = terminated | truncated
            if ended := self._ended(found[4], terminated | truncated):
                info["ended"] = ended
                info["final_obs"] = finals = np.full(self.num_envs, None)
                if self._due is not None:
                    for row in ended:
                        finals[row] = observations[row].copy()
                else:
                    if (cut := truncated & ~terminated).any():
                        self._keep_finals(found[4], cut, finals)
                    # Only stored transitions have these, and nothing is learned from them.
                    with contextlib.suppress(MisfitError, AttributeError, LookupError, TypeError):
                        self._keep_finals(found[4], terminated, finals)
            return observations, rewards, terminated, truncated, info

    def _lives(self, info: Any) -> dict[str, Any]:
        return {"lives": info["lives"]} if self.rules.episodic_life and "lives" in info else {}

    def _ended(self, told: object, over: Array) -> dict[int, dict[str, float]]:
        """The user's metrics of the episodes that are `over`. Beside a final_info, the info is of the next ones."""
        final = told.get("final_info") if isinstance(told, Mapping) else None
        self._values.note_vector(*((told, self._all) if final is None else (final, over)))
        ended = {row: self._values.take(range(row, row + 1)) for row in over.nonzero()[0].tolist()}
        if final is not None:
            self._values.note_vector(told, self._all)
        return ended

    def values_so_far(self) -> list[dict[str, float]]:
        """The user's metrics of each simulator's current episode."""
        return [self._values.take(range(row, row + 1), keep=True) for row in range(self.num_envs)]

    def close_extras(self, **_: Any) -> None:
        """Close the simulators."""
        with Playing(_name):
            self._env.close()

    def _encode(self, observations: Any, method: str) -> Array:
        """Rows (N, ...), of their own."""
        rows = self.observations
        try:
            if rows.plain:
                return fitted(observations, (self.num_envs, *rows.shape), rows.dtype).copy()
            return np.stack([rows.encode(one) for one in iterate(self._env.observation_space, observations)])
        except (ValueError, TypeError, KeyError) as error:
            raise MisfitError(f"gave an observation {error} ({method})") from error

    def _column(self, name: str, values: object, kinds: str) -> Array:
        """One number of each simulator (N,), of its own."""
        found = np.array(values)
        if found.shape != (self.num_envs,) or found.dtype.kind not in kinds:
            expected = f"{self.num_envs} {'numbers' if kinds is NUMBERS else 'flags'}"
            raise MisfitError(f"gave {name} of shape {found.shape} and type {found.dtype}; expected {expected}")
        return found

    def _keep_finals(self, info: dict[str, Any], over: Array, finals: Array) -> None:
        """Write the last observations of the episodes that are `over` into `finals`."""
        shown = info.get("final_obs")
        if shown is None:
            raise MisfitError("gave no final_obs in the info of a step that truncates an episode")
        if not isinstance(shown, np.ndarray) or shown.dtype != object:
            shown = list(iterate(self._env.observation_space, shown))
        for index in np.flatnonzero(over):
            try:
                finals[index] = self.observations.encode(shown[index]).copy()
            except ValueError as error:
                raise MisfitError(f"gave for simulator {index} a final observation {error}") from error
