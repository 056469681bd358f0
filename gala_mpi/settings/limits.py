"""Limits on the sizes of a run, checked before anything is allocated.

They are far above what trains well, and catch a mistyped number before it exhausts a node. They are not part of the
configuration's own checks, because a stored run must open whatever its sizes are.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from gala_mpi.errors import ConfigError
from gala_mpi.settings.config import TrainConfig

SIMULATORS = 2**16
GROUPS = 2**8
WORKERS = 2**9
ROLLOUT_STEPS = 2**17
ROLLOUT_SAMPLES = 2**24
LAYERS = 2**7
WIDTH = 2**14
WEIGHTS = 2**27
CORE_SIZE = 2**12


def _excesses(config: TrainConfig, most_simulators: int) -> Iterator[tuple[str, str]]:
    environment = config.environment
    hidden = config.policy.hidden
    steps = config.learner.rollout_steps
    simulators = environment.simulators
    groups = environment.simulator_groups
    for name, size, limit, what in (
        ("simulators", simulators, most_simulators, "simulators"),
        ("simulator_groups", groups, GROUPS, "groups"),
        ("workers", min(environment.workers * groups, simulators), WORKERS, "worker processes"),
        ("rollout_steps", steps, ROLLOUT_STEPS, "steps"),
        ("rollout_steps", steps * simulators, ROLLOUT_SAMPLES, "samples (--rollout-steps x --simulators)"),
        ("hidden", len(hidden), LAYERS, "layers"),
        ("hidden", max(hidden), WIDTH, "units in a layer"),
        ("hidden", sum(left * right for left, right in pairwise(hidden)), WEIGHTS, "weights between hidden layers"),
        ("core_size", config.policy.core_size, CORE_SIZE, "units"),
    ):
        if size > limit:
            yield name, f"{size:,} {what} exceed the limit of {limit:,} per rank; use fewer"


def check_limits(config: TrainConfig, resumed: TrainConfig | None = None, most_simulators: int = SIMULATORS) -> None:
    """Raise ConfigError for a size above its limit, unless the `resumed` run already has that size."""
    known = set() if resumed is None else set(_excesses(resumed, most_simulators))
    for excess in _excesses(config, most_simulators):
        if excess not in known:
            raise ConfigError.because(*excess)
