"""Other spellings of settings and their values, shared by the command line and by presets."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Collection, Iterable
from fractions import Fraction
from importlib import resources

NETWORKS = ("auto", "mlp", "gala-cnn", "nature-cnn", "small-cnn", "impala")
# American spellings, and the names that stable-baselines3 and CleanRL use for the same quantity.
ALIASES = {
    "algorithm": ("algo",),
    "centre_gradients": ("center_gradients",),
    "clip_range": ("clip_coef",),
    "entropy_weight": ("ent_coef", "entropy_coef"),
    "env": ("env_id",),
    "episodes": ("n_eval_episodes",),
    "epochs": ("n_epochs", "update_epochs"),
    "greedy": ("deterministic",),
    "hidden": ("net_arch",),
    "initial_log_std": ("log_std_init",),
    "learning_rate": ("lr",),
    "minibatches": ("num_minibatches",),
    "neighbour_timeout_s": ("neighbor_timeout_s",),
    "normalise_frames": ("normalize_frames",),
    "normalise_observations": ("normalize_observations", "normalize_observation", "normalize_obs", "norm_obs"),
    "normalise_rewards": ("normalize_rewards", "normalize_reward", "norm_reward"),
    "optimiser": ("optimizer",),
    "rmsprop_epsilon": ("rms_prop_eps",),
    "rollout_steps": ("n_steps", "num_steps"),
    "simulators": ("num_envs", "n_envs"),
    "target_divergence": ("target_kl",),
    "total_steps": ("total_timesteps", "n_timesteps"),
    "value_weight": ("vf_coef", "value_coef"),
}
# Their settings that have a counterpart here with other units or values: suggested, never substituted.
RELATED = {
    "anneal_lr": "learning_rate_decay",
    "batch_size": "minibatches",
    "buffer_size": "replay_mb",
    "cuda": "device",
    "gradient_steps": "replay_ratio",
    "minibatch_size": "minibatches",
    "normalize": "normalise_observations",
    "tensorboard_log": "tensorboard",
}
# The built-in names of settings that also take a path or a user's code.
NAMED_CHOICES = {
    "algorithm": ("a2c", "ppo", "sac", "model-based", "auto"),
    "network": NETWORKS,
    "policy": ("auto", "mean", "best", "members"),
    "topology": (
        *("auto", "ring", "bidirectional-ring", "exponential", "one-peer-exponential", "base-2", "base-3", "base-4"),
        *("hypercube", "torus", "star", "complete", "hierarchical"),
    ),
}
MULTIPLES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "b": 10**9}
AN_INTEGER = "a whole number such as 1000000, 1e6, 500k or 10M"


def preset_names() -> list[str]:
    """The presets that come with the package."""
    folder = resources.files("gala_mpi.settings") / "presets"
    return sorted(entry.name[:-5] for entry in folder.iterdir() if entry.name.endswith(".toml"))


def setting_name(word: str, names: Collection[str]) -> str | None:
    """The one of `names` that `word` spells, with hyphens or underscores, itself or by an alias; else None."""
    word = word.replace("-", "_")
    if word in names:
        return word
    return next((name for name in names if word in ALIASES.get(name, ())), None)


def similar_name(word: str, names: Collection[str]) -> str | None:
    """The one of `names` to suggest for an unknown `word`, if any is close."""
    word = word.lower().replace("-", "_")
    if RELATED.get(word) in names:
        return RELATED[word]
    word = re.sub(r"^lr_", "learning_rate_", word)
    spelled = {spelling: name for name in sorted(names) for spelling in (name, *ALIASES.get(name, ()))}
    like = difflib.get_close_matches(word, spelled, 1, 0.75) or [name for name in spelled if word.startswith(name)]
    return spelled[like[0]] if like else None


def choice(text: str, choices: Iterable[str]) -> str:
    """The one of `choices` that `text` spells in any case, with hyphens or underscores; else `text`."""
    folded = {known.lower().replace("_", "-"): known for known in choices}
    return folded.get(text.lower().replace("_", "-"), text)


def named_choice(name: str, text: str) -> str:
    """The same for `preset` and the settings of NAMED_CHOICES. The name of an existing file keeps its spelling."""
    known = choice(text, preset_names() if name == "preset" else NAMED_CHOICES.get(name, ()))
    return text if known == text or os.path.isfile(text) else known  # noqa: PTH113 (never raises)


def integer(text: str) -> int | None:
    """The exact whole number in `1_000`, `1,000`, `1e6`, `2.5M` or `500k`; None for anything else."""
    text = text.strip().lower().replace("_", "")
    if re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+", text):
        text = text.replace(",", "")
    found = re.fullmatch(r"([-+]?(?:\d{1,40}(?:\.\d{0,40})?|\.\d{1,40})(?:e[-+]?\d{1,3})?)([kmgb]?)", text)
    # 10.000 is ten in some countries, and ten thousand in others.
    if found is None or re.fullmatch(r"[1-9]\d{0,2}\.000", text):
        return None
    value = Fraction(found[1]) * MULTIPLES[found[2]]
    return value.numerator if value.denominator == 1 else None


def integers(text: str) -> list[int] | None:
    """The whole numbers in `64,64`, `64 64` or `[64, 64]`; None for anything else, such as the ambiguous `1,024`."""
    found = [integer(word) for word in text.strip("[]() ").replace(",", " ").split()]
    if None in found or re.search(r",0\d", text):
        return None
    return [number for number in found if number is not None]
