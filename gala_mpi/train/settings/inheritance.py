"""The settings that belong to a trained policy, and so pass to a run that starts from it (--init-from). Local."""

from __future__ import annotations

from dataclasses import replace

from gala_mpi.config import TrainConfig
from gala_mpi.errors import ConfigError

# With other values the same tensors would fit, and be another policy.
MEANING = {
    "policy": ("activation", "image_scale"),
    "environment": ("scale_actions", "normalise_frames", "action_masks"),
    "learner": ("normalise_observations", "variance_floor"),
}


def inheriting(preset: TrainConfig, trained: TrainConfig) -> TrainConfig:
    """The preset with the network of a `trained` run, and the scaling of its inputs and actions."""
    sections = {
        section: replace(getattr(preset, section), **{name: getattr(getattr(trained, section), name) for name in names})
        for section, names in MEANING.items()
    }
    derived = tuple(name for name in preset.learner.from_spaces if name not in MEANING["learner"])
    learner = replace(sections["learner"], from_spaces=derived)
    policy = replace(trained.policy, probability_floor=preset.policy.probability_floor)
    return replace(preset, policy=policy, environment=sections["environment"], learner=learner)


def check_meaning(config: TrainConfig, trained: TrainConfig) -> None:
    """Raise ConfigError if the `trained` run's tensors would act differently under `config`."""
    for section, names in MEANING.items():
        for name in names:
            here, there = (getattr(getattr(one, section), name) for one in (config, trained))
            if here != there and name != "action_masks":
                reason = f"{config.run.init_from} was trained with {there!r}, not {here!r}"
                raise ConfigError.because(name, f"{reason}; --init-from needs the same value")
