"""The off-policy learners of other libraries, with their settings. SBX needs benchmarks/speed/peers/setup.sh."""

from __future__ import annotations

import copy
import pkgutil
from typing import Any

DROQ = "sbx-droq"
SMALL_DROQ = "sbx-droq-small"
# Class, gradient steps per transition, and settings beside its defaults. The rate is the zoo's for Pendulum.
PEERS: dict[str, tuple[str, int, dict[str, Any]]] = {
    "sb3-sac": ("stable_baselines3:SAC", 1, {"learning_rate": 1e-3}),
    "sbx-sac": ("sbx:SAC", 1, {"learning_rate": 1e-3}),
    "sbx-tqc": ("sbx:TQC", 1, {"learning_rate": 1e-3}),
    "sbx-crossq": ("sbx:CrossQ", 1, {}),
    DROQ: (
        "sbx:SAC",
        10,
        {"qf_learning_rate": 1e-3, "policy_delay": 10, "policy_kwargs": {"dropout_rate": 0.01, "layer_norm": True}},
    ),
    # SBX has layers of 256 and batches of 256, at several times the cost.
    SMALL_DROQ: (
        "sbx:SAC",
        10,
        {
            "learning_rate": 1e-3,
            "policy_delay": 10,
            "batch_size": 128,
            "policy_kwargs": {"dropout_rate": 0.01, "layer_norm": True, "net_arch": [64, 64]},
        },
    ),
}


def make_peer(name: str, envs: Any, seed: int) -> Any:
    """One of `PEERS`, untrained, on a vector environment of stable-baselines3."""
    kind, ratio, more = PEERS[name]
    learner = pkgutil.resolve_name(kind)
    return learner("MlpPolicy", envs, gradient_steps=ratio * envs.num_envs, seed=seed, **copy.deepcopy(more))
