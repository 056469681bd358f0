"""The registry of algorithms. Local."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from gala_mpi.errors import ConfigError

if TYPE_CHECKING:
    from gala_mpi.learning.algorithms.spec import Spec

# The choices of --algorithm, each with its subclass of `Spec`.
ALGORITHMS = {
    "a2c": "gala_mpi.learning.algorithms.a2c.spec:A2C",
    "ppo": "gala_mpi.learning.algorithms.ppo.spec:PPO",
    "sac": "gala_mpi.learning.algorithms.sac.spec:SAC",
    "model-based": "gala_mpi.learning.algorithms.model_based.spec:ModelBased",
}
# Stands for one of them, which `train.auto` chooses before a run has any settings.
AUTO = "auto"


@functools.cache
def spec_for(name: str) -> Spec:
    """That of a name in ALGORITHMS. Raises ConfigError for another."""
    if name == AUTO:
        reason = "a preset or config is made for one algorithm; name that there, and give auto as a flag or keyword"
        raise ConfigError.because("algorithm", reason)
    if name not in ALGORITHMS:
        raise ConfigError("algorithm", name, " or ".join(ALGORITHMS))
    spec: Spec = pkgutil.resolve_name(ALGORITHMS[name])()
    return spec


def default_preset(given: Mapping[str, Any]) -> str:
    """Name the built-in preset for the algorithm and the environment among the `given` settings."""
    return spec_for(given.get("algorithm", "ppo")).default_preset(given)
