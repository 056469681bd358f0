"""The learners of other libraries, with their settings. SBX and MBPO need benchmarks/speed/peers/setup.sh."""

from __future__ import annotations

import copy
import pkgutil
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from suite.plants import Array

STABLE_BASELINES = "stable-baselines3"
ZOO_A2C = "sb3-a2c"
DROQ = "sbx-droq"
SMALL_DROQ = "sbx-droq-small"
MBPO = "mbpo"


@dataclass(frozen=True)
class Peer:
    """A learner of the distribution `package`, for tasks with this `judge`.

    An off-policy `learner` takes `replay_ratio` gradient steps for each transition, with `settings` beside its
    defaults.
    """

    package: str
    learner: str = ""
    replay_ratio: int = 1
    settings: dict[str, Any] = field(default_factory=dict)
    judge: str = "suite"


DROPOUT = {"dropout_rate": 0.01, "layer_norm": True}
# The rate is the zoo's for Pendulum.
PEERS = {
    # Its PPO or SAC with all defaults, by the run's algorithm.
    STABLE_BASELINES: Peer(STABLE_BASELINES),
    ZOO_A2C: Peer(STABLE_BASELINES, judge="training"),
    "sb3-sac": Peer(STABLE_BASELINES, "stable_baselines3:SAC", 1, {"learning_rate": 1e-3}),
    "sbx-sac": Peer("sbx-rl", "sbx:SAC", 1, {"learning_rate": 1e-3}),
    "sbx-tqc": Peer("sbx-rl", "sbx:TQC", 1, {"learning_rate": 1e-3}),
    "sbx-crossq": Peer("sbx-rl", "sbx:CrossQ"),
    DROQ: Peer("sbx-rl", "sbx:SAC", 10, {"qf_learning_rate": 1e-3, "policy_delay": 10, "policy_kwargs": DROPOUT}),
    # SBX has layers of 256 and batches of 256, at several times the cost.
    SMALL_DROQ: Peer(
        "sbx-rl",
        "sbx:SAC",
        10,
        {
            "learning_rate": 1e-3,
            "policy_delay": 10,
            "batch_size": 128,
            "policy_kwargs": DROPOUT | {"net_arch": [64, 64]},
        },
    ),
    MBPO: Peer("mbrl"),
}


class BaselinesLearner:
    """One of `PEERS` from stable-baselines3 or SBX, with the same members as `Mbpo`.

    Args:
        name: Its key in `PEERS`.
        makers: A factory for each of its simulators.
        algorithm: "ppo" or "sac", for the peer that has both.
        seed: The run's seed.
        normalizes: Whether it trains behind `VecNormalize`.
    """

    def __init__(
        self, name: str, makers: list[Callable[[], Any]], *, algorithm: str, seed: int, normalizes: bool
    ) -> None:
        from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

        self._env: Any = DummyVecEnv(makers)
        self._normalizes = normalizes
        if normalizes:
            # It refuses to normalise a discrete observation.
            self._env = VecNormalize(self._env, norm_obs=bool(self._env.observation_space.shape))
        peer = PEERS[name]
        if peer.learner:
            settings = copy.deepcopy(peer.settings) | {"gradient_steps": peer.replay_ratio * len(makers)}
        else:
            settings = {"device": "cpu"}
        learner = pkgutil.resolve_name(peer.learner or f"stable_baselines3:{algorithm.upper()}")
        self._model = learner("MlpPolicy", self._env, seed=seed, **settings)

    @property
    def num_timesteps(self) -> int:
        """The steps that it has taken."""
        return int(self._model.num_timesteps)

    def learn(self, steps: int) -> None:
        """Take at least `steps` more steps."""
        self._model.learn(steps, reset_num_timesteps=False)

    def act(self, observations: Array) -> Any:
        """Return the greedy action for each row of observations."""
        if self._normalizes:
            observations = self._env.normalize_obs(observations)
        return self._model.predict(observations, deterministic=True)[0]

    def close(self) -> None:
        """Close its simulators."""
        self._env.close()
