"""What the specs of off-policy algorithms share: their settings, and their answers about stored transitions."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError
from gala_mpi.learning.algorithms.off_policy.heuristics import batch_rows
from gala_mpi.learning.algorithms.off_policy.pace import replay_ratios
from gala_mpi.learning.algorithms.spec import IdleSettings, Spec

if TYPE_CHECKING:
    import numpy as np

    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.algorithms.base import Algorithm, Context
    from gala_mpi.learning.algorithms.off_policy.learner import OffPolicyLearner
    from gala_mpi.learning.algorithms.off_policy.replay import Replay
    from gala_mpi.learning.algorithms.off_policy.scales import Scales
    from gala_mpi.learning.policies.networks import Policy
    from gala_mpi.settings import LearnerConfig, TrainConfig

# The running statistics of `Scales`.
SCALE_STATISTICS = 3


class OffPolicy(Spec):
    """Learns from a replay, on CPUs, for bounded continuous actions. A subclass gives its networks and its learner."""

    preset = "sac"
    gpus = False
    asynchronous_simulators = True
    fewer_steps_with = None
    fewest_updates = 100
    usual_updates = 100
    settings: tuple[str, ...] = (
        "replay_ratio",
        "replay_ratio_max",
        "replay_batch",
        "replay_mb",
        "replay_from",
        "learning_starts",
    )
    ignores: tuple[str, ...] = (
        "gae_lambda",
        "entropy_weight",
        "entropy_weight_final",
        "value_weight",
        "normalise_rewards",
        "centre_rewards",
        "learning_rate_warmup",
        "warmup_from_zero",
        "initial_value_gain",
        "initial_value_bias",
        "probability_floor",
    )

    @abstractmethod
    def make_learner(self, context: Context, replay: Replay, scales: Scales) -> OffPolicyLearner:
        """Make the learner of one rank."""

    def build(self, context: Context) -> Algorithm:
        from gala_mpi.learning.algorithms.off_policy.algorithm import OffPolicyAlgorithm

        return OffPolicyAlgorithm(context, self.make_learner)

    def refusal(self, setting: str, fault: str) -> ConfigError:
        """Return the error for what this algorithm cannot take. The `fault` follows its name, and has a remedy."""
        return ConfigError.because(setting, f"{type(self).__name__} {fault}, or use PPO (--algorithm ppo)")

    def check(self, config: TrainConfig) -> None:
        if config.policy.core != "none":
            raise self.refusal("core", "has no recurrent policy; stack past observations in a --wrapper")
        if config.run.device == "cuda":
            raise self.refusal("device", "computes on CPUs; leave this out")
        if config.learner.precision == "bfloat16":
            raise self.refusal("precision", "computes in float32; leave this out")
        if config.learner.parameter_noise:
            raise self.refusal("parameter_noise", "explores by the noise of its actions; leave this out")
        if not config.environment.scale_actions:
            raise self.refusal("scale_actions", "maps actions onto their bounds; leave this on")

    def check_spaces(self, config: TrainConfig, observations: Observations, actions: Actions) -> None:
        from gymnasium.spaces import Box

        from gala_mpi.envs.spaces import has_bounds

        if not isinstance(actions.space, Box):
            fault = "needs continuous actions, but this environment's are discrete; choose another --env"
            raise self.refusal("algorithm", fault)
        bounded = has_bounds(actions.space)
        if not bounded.all():
            fault = f"needs bounded actions, but {actions.element(int(bounded.argmin()))} is not; give it real bounds"
            raise self.refusal("algorithm", fault)

    def budget_fault(self, config: TrainConfig, fewest_steps: int) -> str | None:
        learning_starts = config.learner.learning_starts
        if config.run.replay_from or config.run.total_steps >= 2 * learning_starts:
            return None
        remedy = f"raise --total-steps to at least {max(2 * learning_starts, fewest_steps)}"
        if config.run.total_steps >= fewest_steps:
            remedy += ", or lower --learning-starts"
        return f"nothing is learned in the first {learning_starts:,} steps: {remedy}"

    def idle_settings(self, config: TrainConfig, ranks: int) -> Iterator[IdleSettings]:
        if config.exchange.exchange == "allreduce":
            yield ("replay_ratio_max",), "--exchange allreduce fixes the ratio"

    def statistics(self, config: LearnerConfig, actor: Policy) -> int:
        return super().statistics(config, actor) + SCALE_STATISTICS

    def interleaves(self, learner: Mapping[str, object]) -> bool:
        return True

    def records_transitions(self, config: TrainConfig) -> bool:
        """A resume refills the replay from them."""
        return True

    def shares_transitions(self, config: TrainConfig) -> bool:
        """An all-reduce averages over the replays of all ranks anyway."""
        return config.exchange.exchange == "gossip"

    def prior_sources(self, config: TrainConfig) -> Sequence[str]:
        return config.run.replay_from

    def room_for_transitions(self, config: TrainConfig, row_type: np.dtype[np.void]) -> int:
        from gala_mpi.learning.algorithms.off_policy.replay import capacity

        return capacity(row_type, config.learner.replay_mb)

    def surviving_steps(self, checkpointed: Callable[[], int], stored: Callable[[], int]) -> int:
        """A resume learns from the transitions that are newer than the checkpoints."""
        return stored()

    def describe(self, config: TrainConfig, ranks: int, rows: int) -> list[str]:
        floor, cap = replay_ratios(config)
        ratio = f"{floor:g} to {cap:g}" if cap > floor else f"{floor:g}"
        return [f"{ratio} gradient steps per step of the job", f"batches of {batch_rows(config, ranks):,} per rank"]
