"""MinAtar's games: Gymnasium environments that need to be registered, and to be given a step limit."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import gymnasium

from gala_mpi.envs.kinds.gymnasium import Gymnasium
from gala_mpi.envs.kinds.kind import EnvInfo, Traits
from gala_mpi.envs.signatures import adapt_resets
from gala_mpi.errors import ConfigError
from gala_mpi.files import first_line
from gala_mpi.settings import EnvironmentConfig

PREFIX = "MinAtar/"
# The games have no limit of their own, and can last for ever: a ball may hit nothing.
STEP_LIMIT = 10_000
# MinAtar's own default of the probability that a game repeats the previous action.
STICKY_ACTIONS = 0.1


class MinAtar(Gymnasium):
    """The ids that begin with MinAtar/."""

    @classmethod
    def claims(cls, config: EnvironmentConfig) -> bool:
        """Tell whether the id is one of MinAtar's."""
        return config.env.startswith(PREFIX)

    @property
    def traits(self) -> Traits:
        """The games start no programs."""
        return replace(super().traits, starts_programs=False)

    def describe(self) -> EnvInfo:
        """Add the probability of a repeated action to the rules."""
        info = super().describe()
        sticky_actions = self.config.keywords.get("sticky_action_prob", STICKY_ACTIONS)
        return replace(info, rules={**info.rules, "sticky_actions": sticky_actions}, may_share_state=False)

    def check(self, *, dry: bool = False) -> None:
        """Register the ids first: MinAtar does not do so by itself."""
        try:
            from minatar.gym import register_envs
        except ImportError as error:
            reason = f"{self.config.env} requires MinAtar: pip install 'gala-mpi[minatar]' ({first_line(error)})"
            raise ConfigError.because("env", reason) from error
        if f"{PREFIX}Breakout-v1" not in gymnasium.registry:
            register_envs()
        super().check(dry=dry)

    def make(self, options: dict[str, Any]) -> Any:
        """Make the game, with episodes that do not depend on each other."""
        env = super().make(options)
        adapt_resets(env)
        return _ForgetsTheLastAction(env)

    def _with_step_limit(self, options: dict[str, Any]) -> dict[str, Any]:
        return options | {"max_episode_steps": self.config.max_episode_steps or STEP_LIMIT}


class _ForgetsTheLastAction(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A game repeats the previous action at times. In an episode's first step that would be of the episode before."""

    def reset(self, **options: Any) -> tuple[Any, dict[str, Any]]:
        self.unwrapped.game.last_action = 0  # type: ignore[attr-defined]
        return super().reset(**options)
