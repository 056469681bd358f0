"""Presets that meant something else in an earlier release. Local."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.config import TrainConfig, settings
from gala_mpi.config.sourced import DEFAULT
from gala_mpi.legacy import migration

if TYPE_CHECKING:
    from gala_mpi.envs.environments import Simulators
    from gala_mpi.train.settings.resolve import Resolution

# Below this the absolute variance floor, 1e-8, is over a hundredth of an observation's variance.
SMALL_OBSERVATION = 1e-3
log = logging.getLogger(__name__)


def kept_from_release(found: Resolution, saved: TrainConfig, revision: int, built_in: str | None) -> list[str]:
    """The settings that a `saved` run keeps against a repeated preset, as it began under this `revision` of them."""
    now = found.settings
    # It cannot change, and a preset from before it existed must still resume a run of the default.
    kept = ["centre_rewards"]
    # A run that does not interleave keeps its settings, like one from before the presets did.
    classic = revision >= 2 and found.preset and now.values["interleave"] and not saved.learner.interleave
    if retuned := migration.retuned_since(1 if classic else revision, built_in):
        # But for the environment, so that the preset of another one is refused.
        kept += [name for section in retuned for name in settings.values(getattr(saved, section)) if name != "env"]
        found.notes.append(f"preset {built_in} has been retuned; this run keeps its [{'], ['.join(retuned)}]")
    if revision == 1:
        default = settings.values(TrainConfig())
        kept += [name for name in migration.NEWER_THAN_FORMAT_1 if now.values[name] == default[name]]
        if (now.values["learning_rate_scaling"], saved.learner.learning_rate_scaling) == ("sqrt", "sqrt-all"):
            kept.append("learning_rate_scaling")
    return kept


def warn_of_format(found: Resolution, simulators: Simulators) -> None:
    """Warn if a new run's preset may have been written for format 1, and meant something else for these simulators."""
    preset, now, differences = found.preset, found.settings, []
    if preset is None or not preset.ambiguous or found.saved is not None:
        return
    if now.sources["scale_actions"] == DEFAULT and simulators.actions.scaling is not None:
        differences.append("scale_actions maps actions onto their bounds")
    if now.sources["variance_floor"] == DEFAULT and now.values["normalise_observations"] and _has_small(simulators):
        differences.append("variance_floor lets tiny observations count")
    if "env_kwargs" not in now.chosen and any(migration.keep_text(one) != one for one in now.values["env_kwargs"]):
        differences.append("env_kwargs holds Python literals or placeholders")
    if differences:
        remedies = "begin the file with `format = 2` to confirm this, or with `format = 1` for its meaning in 0.1.0"
        log.warning("--preset: %s has no format, so %s; %s", preset.name, " and ".join(differences), remedies)


def _has_small(simulators: Simulators) -> bool:
    """Whether some observation has narrow bounds, or all of the first ones are small."""
    spans = np.ptp(np.asarray(simulators.observations.bounds, np.float64) / 2, axis=0)
    sizes = np.append(spans, 0 if simulators.first is None else np.abs(simulators.first).max())
    return bool(((sizes > 0) & (sizes < SMALL_OBSERVATION)).any())
