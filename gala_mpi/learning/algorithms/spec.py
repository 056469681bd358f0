"""Forwards the callers of `spec_for` that have not yet moved to `algorithm_class`."""

from collections.abc import Mapping
from typing import Any

from gala_mpi.settings import TrainConfig
from gala_mpi.settings.algorithms import spec_for


class Forwarder:
    """Answers for the algorithm of this name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        from gala_mpi.learning.algorithms.base import algorithm_class

        implementation = algorithm_class(self._name)
        if name == "statistics":
            return lambda learner, actor: implementation.count_statistics(TrainConfig(learner=learner), actor)
        return implementation if name == "build" else getattr(implementation, name)

    def default_preset(self, given: Mapping[str, Any]) -> str:
        """Prefer a preset that was tuned for the environment, and for the algorithm if one is `given`."""
        from gala_mpi.envs.kinds.registry import kind_named_by
        from gala_mpi.settings.files import load_preset

        spec = spec_for(self._name)
        network = given.get("network", "auto")
        can_centre = network != "impala" and ":" not in network and given.get("core", "none") == "none"
        for name in () if spec.off_policy else kind_named_by(given).tuned_presets:
            learner = load_preset(name).learner
            is_own = given.get("algorithm", learner.algorithm) == learner.algorithm
            if is_own and (can_centre or not learner.centre_gradients):
                return name
        return spec.preset
