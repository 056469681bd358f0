"""The settings that belong to a trained policy, and so pass to a run that starts from it (--init-from). Local."""

from __future__ import annotations

from gala_mpi.errors import ConfigError
from gala_mpi.settings import PolicyConfig, TrainConfig, settings
from gala_mpi.settings.action_changes import changes_in_words, same_changes

# With other values the same tensors would fit, and be another policy.
MEANING = (
    *("activation", "image_scale", "scale_actions", "max_correction"),
    *("normalise_frames", "normalise_observations", "variance_floor"),
)
HISTORY = ("history", "action_history")
LIMIT = ("max_action_change", "initial_action")
INHERITED = {*MEANING, *HISTORY, *LIMIT, "float32_history", "action_masks", "centre_rewards", *vars(PolicyConfig())}
INHERITED -= {"probability_floor"}


def check_meaning(config: TrainConfig, trained: TrainConfig) -> None:
    """Raise ConfigError if the `trained` run's tensors would act differently under `config`."""
    here, there = settings.values(config), settings.values(trained)
    if bool(here["base_controller"]) != bool(there["base_controller"]):
        reason = f"{config.run.init_from} was trained with {there['base_controller'] or 'none'}"
        raise ConfigError.because("base_controller", f"{reason}; --init-from needs one in both runs, or in neither")
    if not same_changes(here["max_action_change"], there["max_action_change"]):
        own, theirs = (changes_in_words(one["max_action_change"]) for one in (here, there))
        reason = f"{config.run.init_from} was trained with {theirs}, not {own}"
        raise ConfigError.because("max_action_change", f"{reason}; --init-from needs the same limit")
    here |= zip(HISTORY, config.environment.history_lengths, strict=True)
    there |= zip(HISTORY, trained.environment.history_lengths, strict=True)
    for name in (*MEANING, *HISTORY):
        if here[name] != there[name]:
            reason = f"{config.run.init_from} was trained with {there[name]!r}, not {here[name]!r}"
            raise ConfigError.because(name, f"{reason}; --init-from needs the same value")
