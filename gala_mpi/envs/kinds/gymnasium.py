"""Environments in Python: a Gymnasium id, or a class or function that gives a Gymnasium or PettingZoo environment.

Without workers they step by a vector entry point of their own if they have one, else one after the other. Those of
Gymnasium's classic control always go one after the other, so that their state can be saved. Local.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import gymnasium

from gala_mpi.envs.atari.ids import current_id, preprocessing_settings
from gala_mpi.envs.instance import Instance, instance_being_made, making
from gala_mpi.envs.kinds.kind import Env, Group, Kind, Vector
from gala_mpi.envs.kinds.python_names import check_name, make_named, reward_threshold, spec_of
from gala_mpi.envs.kinds.wrapping import wrapped
from gala_mpi.envs.own_vector import OwnVectorEnv
from gala_mpi.envs.simulator_state import SAVABLE
from gala_mpi.errors import ConfigError
from gala_mpi.settings import EnvironmentConfig
from gala_mpi.settings.keywords import has_placeholder
from gala_mpi.user_code import EndedProgramError, SimulatorError

# The entry points of Gymnasium's own environments begin with this.
BUILT_IN = "gymnasium.envs."
log = logging.getLogger(__name__)


class Gymnasium(Kind):
    """Whatever no other kind claims. Only the object that is made tells whether it is PettingZoo's."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """It claims every name, so that an unknown one gets Gymnasium's nearest ids."""
        return True

    def canonical_settings(self, resumed_env: str | None) -> dict[str, Any]:
        """An older id of an Atari game stands for the preprocessed game."""
        return preprocessing_settings(self.config, resumed_env)

    @property
    def tuned_presets(self) -> tuple[str, ...]:
        """The older ids of Atari games get the preset that suits frames with any preprocessing."""
        env = self.config.env
        return ("gala-atari", "atari-ppo") if env.startswith("ale_py:") or "NoFrameskip-" in env else ()

    def check(self, *, dry: bool = False) -> None:
        """Import the module that the name has, and look the environment up."""
        # It registers ALE's ids, where one of them is meant.
        current_id(self.config.env)
        check_name(self.config.env)

    def make(self, options: dict[str, Any]) -> Any:
        """The environment, with the step limit that `options` has."""
        return make_named(self.config.env, options)

    def make_one(self, **given: Any) -> Env:
        """The step limit is an option here, as it must replace a registered one."""
        options = self.options_of(instance_being_made()) | given
        if self.step_limit is not None:
            options["max_episode_steps"] = self.step_limit
        return wrapped(self.make(options), self.config, options.get("max_episode_steps"))

    @property
    def starts_programs(self) -> bool:
        """Gymnasium's own environments start none."""
        registered = gymnasium.registry.get(self.config.env)
        return not (registered and str(registered.entry_point).startswith(BUILT_IN))

    def vector(self, group: Group) -> Vector:
        """The environment's own vector, if it has one and no setting needs its simulators one by one."""
        own = None if group.rendered else self._own_vector(group)
        return own or self.serial_vector(group)

    def _own_vector(self, group: Group) -> OwnVectorEnv | None:
        config = self.config
        spec = spec_of(config.env)
        if not spec.vector_entry_point or str(spec.entry_point).startswith(SAVABLE):
            return None
        one_by_one = [name for name in ("wrapper", "max_env_restarts", "action_masks") if getattr(config, name)]
        first, *others = self.training_conditions()
        if others:
            one_by_one.append("condition")
        if one_by_one and spec.entry_point is None:
            reason = f"{config.env} has only a vector_entry_point; register an entry_point too"
            raise ConfigError.because(one_by_one[0], reason)
        if one_by_one or (spec.entry_point and any(map(has_placeholder, (*config.env_kwargs, *first.changes)))):
            return None
        instance = group.site.instance(group.numbers.start)
        options = self.options_of(instance)
        if config.max_episode_steps is not None:
            options["max_episode_steps"] = config.max_episode_steps
        try:
            with making(instance) as made:
                vector = OwnVectorEnv.make(config.env, len(group.numbers), options, config.log_info)
        except SimulatorError as error:
            if spec.entry_point is None or isinstance(error, EndedProgramError):
                raise
            log.warning("the simulators step one after the other: %s", error)
            return None
        vector.chain = replace(vector.chain, knows_instance=made.asked)
        return vector

    @property
    def may_share_state(self) -> bool:
        """Gymnasium's own environments share none."""
        return not str(spec_of(self.config.env).entry_point).startswith(BUILT_IN)

    @property
    def obstacle_to_workers(self) -> str:
        """A worker would step the single environment, and not the vector that training steps."""
        if obstacle := super().obstacle_to_workers:
            return obstacle
        return "it has a vector implementation of its own" if spec_of(self.config.env).vector_entry_point else ""

    def rules(self) -> dict[str, Any]:
        """The step limit, wherever it comes from."""
        limit = self.step_limit or self.options_of(Instance()).get("max_episode_steps")
        limit = limit or spec_of(self.config.env).max_episode_steps
        return {"truncated_after": limit} if limit else {}

    def reward_threshold(self) -> float | None:
        """The one that the id is registered with."""
        return reward_threshold(self.config.env)
