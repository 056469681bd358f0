"""What the rest of the package knows of an algorithm. Local. Settings are read without torch, so import it late."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from gala_mpi.errors import ConfigError
from gala_mpi.settings.learner import LOWER_RATE

if TYPE_CHECKING:
    import numpy as np
    import torch

    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.algorithms.base import Algorithm, Context
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.settings import EnvironmentConfig, LearnerConfig, PolicyConfig, TrainConfig

# The names of some settings, and why they change nothing.
IdleSettings = tuple[tuple[str, ...], str]


class Spec(ABC):
    """Subclasses are named in `gala_mpi.settings.algorithms.ALGORITHMS`."""

    family: str
    """Algorithms of one family have the same tensors, so one may start from another's policy."""
    preset: str
    """The built-in preset for a run that names none."""
    settings: tuple[str, ...] = ()
    """Its own settings, whose flags get a warning under other algorithms."""
    ignores: tuple[str, ...] = ()
    """General settings that it has no use for, whose flags get a warning."""
    adam_settings: tuple[str, ...] = ("adam_beta1", "adam_beta2", "adam_epsilon")
    """The settings that it reads only with --optimiser adam."""
    fewer_steps_with: str | None = "sac"
    """The algorithm that a hint names if the simulators are slow, and if that one could take the run."""
    asynchronous_simulators = False
    """Whether it can step each worker or solver at its own pace, through `Simulators.background`."""
    gpus = True
    """Whether --device auto may choose one."""
    shortest_rollout = 1
    """From here on the batch grows with the ranks."""
    fewest_updates = 1
    """What the easiest environments take. A smaller budget gets a warning."""
    usual_updates = 1
    """What harder environments take."""
    inherited_transitions = 0
    """Up to so many transitions of the run of --init-from reach it as `Earlier.inherited`, for its model."""

    @abstractmethod
    def build(self, context: Context) -> Algorithm:
        """The algorithm of one rank."""

    def default_preset(self, given: Mapping[str, Any]) -> str:
        """`preset`, unless the `given` flags or keywords call for another."""
        return self.preset

    def make_actor(
        self, config: TrainConfig, observations: Observations, actions: Actions, generator: torch.Generator
    ) -> Policy:
        """The network that is evaluated and exported. Raises ConfigError for spaces that it cannot serve."""
        from gala_mpi.learning.policies.networks import make_policy

        return make_policy(config.policy, observations, actions, generator)

    def make_auxiliary(self, config: TrainConfig, actor: Policy, generator: torch.Generator) -> torch.nn.Module | None:
        """Networks that only training needs, such as critics. They are exchanged and saved with the actor."""
        return None

    def hidden_widths(self, policy: PolicyConfig) -> tuple[int, ...]:
        """Return the widths of --hidden that its actor has. By default a user's network replaces them."""
        return () if ":" in policy.network else policy.hidden

    def statistics(self, config: LearnerConfig, actor: Policy) -> int:
        """The number of running statistics of its own. Raises ConfigError."""
        if config.centre_gradients:
            raise ConfigError("centre_gradients", True, "A2C; else begin a run with --no-centre-gradients")
        return 0

    def check(self, config: TrainConfig) -> None:  # noqa: B027
        """Raise ConfigError for settings of a rank that it cannot train with."""

    def check_spaces(self, config: TrainConfig, observations: Observations, actions: Actions) -> None:  # noqa: B027
        """Raise ConfigError for spaces that it cannot serve."""

    def budget_fault(self, config: TrainConfig, fewest_steps: int) -> str | None:
        """A warning, with its remedy, if a setting of its own wastes the budget. The batch needs `fewest_steps`."""
        return None

    def idle_settings(self, config: TrainConfig, ranks: int) -> Iterator[IdleSettings]:
        """Yield the settings that it reads in general, but not in this configuration on so many learning ranks."""
        return iter(())

    def remedies_for_decline(self, config: TrainConfig) -> list[str]:
        """Return what a user may try if the mean return falls, with the most promising first."""
        return [LOWER_RATE if config.learner.learning_rate_max else "a lower --learning-rate"]

    def records_transitions(self, config: TrainConfig) -> bool:
        """Return whether the run stores its transitions."""
        return config.record.record_transitions

    def shares_transitions(self, config: TrainConfig) -> bool:
        """Return whether `Controls.trade` needs mailboxes between the ranks."""
        return False

    def prior_sources(self, config: TrainConfig) -> Sequence[str]:
        """Return the folders of earlier data that it learns from."""
        return ()

    def room_for_transitions(self, config: TrainConfig, row_type: np.dtype[np.void]) -> int:
        """Return how many transitions `Algorithm.refill` can take from disk."""
        return 0

    def surviving_steps(self, checkpointed: Callable[[], int], stored: Callable[[], int]) -> int:
        """Count the steps that a resume goes on from: by the checkpoints alone, or with the stored transitions."""
        return checkpointed()

    def fewest_simulators(self, config: TrainConfig) -> float:
        """The least that a rank gets of --total-simulators."""
        return 1

    def interleaves(self, learner: Mapping[str, object]) -> bool:
        """Whether it calls `Controls.mix` under gossip, given the section [learner] of a configuration."""
        return False

    def imagines_disturbances(self, environment: EnvironmentConfig) -> bool:
        """Whether it would apply --disturb inside a model of its own, so that real episodes need none."""
        return False

    def mixes(self, config: LearnerConfig) -> int:
        """About how often it does so in an update."""
        return config.rollout_steps

    def first_lines(self, config: TrainConfig) -> list[str]:
        """Return lines of its own for the start of a run's output, and of a dry run's."""
        return []

    def describe(self, config: TrainConfig, ranks: int, rows: int) -> list[str]:
        """Its part of a run's opening line, where a rank's rollout has so many `rows`."""
        return []
