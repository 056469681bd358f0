"""Environments in Python: a Gymnasium id, or a class or function that gives a Gymnasium or PettingZoo environment.

Without workers they step by a vector entry point of their own if they have one, else one after the other. Those of
Gymnasium's classic control always go one after the other, so that their state can be saved.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import gymnasium
from gymnasium.envs.registration import EnvSpec

from gala_mpi.envs.atari.ids import current_id, preprocessing_settings
from gala_mpi.envs.instance import making
from gala_mpi.envs.kinds.kind import CALLS_MPI, EnvInfo, Group, Kind, Traits, instance_options, training_conditions
from gala_mpi.envs.kinds.python_names import check_name, find_spec, make_named
from gala_mpi.envs.own_vector import OwnVectorEnv
from gala_mpi.envs.rows import RowVectorEnv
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
        """Claim every name, so that an unknown one gets Gymnasium's nearest ids."""
        return True

    def make(self, options: dict[str, Any]) -> Any:
        """Make the environment. The step limit is an option here, as it must replace a registered one."""
        return make_named(self.config.env, self._with_step_limit(options))

    def _with_step_limit(self, options: dict[str, Any]) -> dict[str, Any]:
        limit = self.config.max_episode_steps
        return options if limit is None else options | {"max_episode_steps": limit}

    @property
    def traits(self) -> Traits:
        """Gymnasium's own environments start no programs."""
        registered = gymnasium.registry.get(self.config.env)
        return Traits(starts_programs=not (registered and _is_built_in(registered)), limits_steps=True)

    def describe(self) -> EnvInfo:
        """Read what the id is registered with."""
        spec = find_spec(self.config.env)
        limit = self._with_step_limit(self._stated_options()).get("max_episode_steps")
        # A worker would step the single environment, and not the vector that training steps.
        own_vector = "it has a vector implementation of its own" if spec.vector_entry_point else ""
        return EnvInfo.truncated_after(
            limit or spec.max_episode_steps,
            reward_threshold=None if spec.reward_threshold is None else float(spec.reward_threshold),
            may_share_state=not _is_built_in(spec),
            obstacle_to_workers=CALLS_MPI if self.traits.calls_mpi else own_vector,
        )

    def _stated_options(self) -> dict[str, Any]:
        """Return the options of the first condition with their placeholders, since filling in {folder} makes one."""
        return self.config.keywords | training_conditions(self)[0].values

    def derive_settings(self, stored_env: str | None) -> dict[str, Any]:
        """Turn an older id of an Atari game into the preprocessed game."""
        return preprocessing_settings(self.config, stored_env)

    def check(self, *, dry: bool = False) -> None:
        """Import the module that the name has, and look the environment up."""
        # It registers ALE's ids, where one of them is meant.
        current_id(self.config.env)
        check_name(self.config.env)

    def make_vector(self, group: Group) -> RowVectorEnv:
        """Make the environment's own vector, if it has one and no setting needs its simulators one by one."""
        own = None if group.rendered or group.one_by_one else self._own_vector(group)
        return own or super().make_vector(group)

    def _own_vector(self, group: Group) -> OwnVectorEnv | None:
        config = self.config
        spec = find_spec(config.env)
        if not spec.vector_entry_point or str(spec.entry_point).startswith(SAVABLE):
            return None
        one_by_one = [name for name in ("wrapper", "max_env_restarts", "action_masks") if getattr(config, name)]
        first, *others = training_conditions(self)
        if others:
            one_by_one.append("condition")
        if one_by_one and spec.entry_point is None:
            reason = f"{config.env} has only a vector_entry_point; register an entry_point too"
            raise ConfigError.because(one_by_one[0], reason)
        if one_by_one or (spec.entry_point and any(map(has_placeholder, (*config.env_kwargs, *first.changes)))):
            return None
        instance = group.site.instance(group.numbers.start)
        options = self._with_step_limit(instance_options(self, instance))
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


def _is_built_in(spec: EnvSpec) -> bool:
    """Tell whether an environment is one of Gymnasium's own, which start no programs and share no state."""
    return str(spec.entry_point).startswith(BUILT_IN)
