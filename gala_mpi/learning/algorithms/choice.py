"""Algorithms: the learner for each name in the settings, on a CPU and on a GPU."""

from __future__ import annotations

import torch

from gala_mpi.config import LearnerConfig
from gala_mpi.learning.algorithms.a2c.learner import GpuLearner, Learner
from gala_mpi.learning.algorithms.ppo.interleaved import GpuInterleavedLearner, InterleavedLearner
from gala_mpi.learning.algorithms.ppo.learner import GpuProximalLearner, ProximalLearner

ALGORITHMS: dict[str, tuple[type[Learner], type[Learner]]] = {
    "a2c": (Learner, GpuLearner),
    "ppo": (ProximalLearner, GpuProximalLearner),
}
INTERLEAVED = InterleavedLearner, GpuInterleavedLearner


def learner_class(config: LearnerConfig, device: torch.device) -> type[Learner]:
    """The learner for the configuration's algorithm, and for parameters on a device."""
    interleaved = config.algorithm == "ppo" and config.interleave
    return (INTERLEAVED if interleaved else ALGORITHMS[config.algorithm])[device.type != "cpu"]


def sees_again(config: LearnerConfig) -> bool:
    """Whether the algorithm goes over a rollout more than once, or in parts."""
    return config.algorithm == "ppo"
