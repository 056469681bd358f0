"""Learners and algorithms outside a run."""

import torch

from gala_mpi.learning.algorithms.a2c.learner import A2CLearner
from gala_mpi.learning.algorithms.base import Context, Controls
from gala_mpi.learning.algorithms.ppo.interleaved import InterleavedLearner
from gala_mpi.learning.algorithms.ppo.learner import ClassicLearner
from gala_mpi.learning.policies.model import Model
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for
from gala_mpi.stopwatch import Stopwatch
from gala_mpi.train.assembly.model import draw_networks, with_statistics


def _kind(config):
    return A2CLearner if config.algorithm == "a2c" else InterleavedLearner if config.interleave else ClassicLearner


def sees_again(config):
    return _kind(config).several


def make_learner(flat, config, rate, average_gradient=None, mix=None, **more):
    controls = Controls()
    if average_gradient:
        controls.average_gradient = lambda enough=False: average_gradient(flat.grad, enough)
    if mix and config.interleave:
        controls.mix, more["mixes"] = mix, True
    return _kind(config)(flat, config, lambda: rate, controls, **more)


def replace_graphs(monkeypatch, stand_in):
    for module in ("a2c.learner", "descent"):
        monkeypatch.setattr(f"gala_mpi.learning.algorithms.{module}.CudaGraph", stand_in)


def make_algorithm(config: TrainConfig, simulators, controls=None, ranks=1, device="cpu"):
    """The algorithm, started, and its model."""
    model = Model(*draw_networks(config, simulators), torch.device(device))
    shown = with_statistics(config, simulators, model.actor)
    context = Context(
        config, ranks, model, *shown, lambda: config.learner.learning_rate, controls or Controls(), Stopwatch()
    )
    algorithm = spec_for(config.learner.algorithm).build(context)
    algorithm.start(1, torch.Generator().manual_seed(1), torch.float32)
    return algorithm, model
