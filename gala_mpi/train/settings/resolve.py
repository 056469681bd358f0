"""Where each setting of a run comes from; docs/settings.md has the table. Local.

A resumed run starts from its stored settings. A new one starts from a built-in preset, which is its algorithm's own,
and the defaults of the kind of simulator. The user's file goes over these, and the flags or keywords over that. Values
for a number of ranks (`scaling`) and for the spaces (`defaults`) are derived later.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gala_mpi.envs.kinds.registry import kind_named_by
from gala_mpi.errors import ConfigError, at_home, reaching
from gala_mpi.runs import upgrade as migration
from gala_mpi.runs.resume import check_algorithm
from gala_mpi.runs.run_folder import saved_config, trained_config
from gala_mpi.settings import TrainConfig, settings
from gala_mpi.settings.algorithms import default_preset, spec_for
from gala_mpi.settings.environment import check_named_once
from gala_mpi.settings.files import Preset, load_preset, preset_names, read_preset
from gala_mpi.settings.keywords import merged_keywords
from gala_mpi.settings.sections import DERIVED_FROM
from gala_mpi.settings.sourced import MODIFIED_BY, Sourced
from gala_mpi.train.settings.defaults import lambda_for, largest_batch, longest_caution
from gala_mpi.train.settings.inheritance import INHERITED

RESUMED, TRAINED, CONFIG = "resumed run", "--init-from run", "config"


@dataclass
class Resolution:
    """The `settings`, the `preset` of a new run, the `saved` ones of a resumed run, and `notes` on these."""

    settings: Sourced
    preset: Preset | None = None
    saved: TrainConfig | None = None
    notes: list[str] = field(default_factory=list)


def resolve(given: Mapping[str, Any], base: TrainConfig | None = None) -> Resolution:
    """The settings with the `given` flags or keywords on top. `base` takes the preset's place. Raises ConfigError."""
    check_named_once(given.get("env"), given.get("env_command"))
    given = dict(given)
    found = Resolution(Sourced(), saved=saved_run(given["resume"]) if "resume" in given else None)
    named = with_file(given)
    if base is not None:
        made_for = base.learner.algorithm
        _start_from_config(found, base)
    elif found.saved is not None:
        made_for = found.saved.learner.algorithm
        found.settings.take(settings.values(found.saved), RESUMED)
        _put_preset_over_run(found, given)
    elif named.get("init_from") and not named.keys() & {"env", "env_command", "preset"}:
        trained = _trained(named["init_from"])
        made_for = trained.learner.algorithm
        # The threshold that the earlier run has reached would end this one at once, and its data may not fit.
        left_out: dict[str, Any] = {"stop_at_return": None, "replay_from": ()}
        found.settings.take(settings.values(trained) | left_out, TRAINED)
        _put_preset_over_run(found, given)
    else:
        found.preset = read_preset(given.get("preset") or default_preset(given)).closed(given)
        made_for = found.preset.beneath().values["algorithm"]
        _start_from_preset(found, found.preset, given)
    now, built_in = found.settings, found.preset is not None and found.preset.built_in is not None
    if base is None:
        _require_code(now, given)
    if given.get("log_info"):
        given["log_info"] = (*now.values["log_info"], *given["log_info"])
    now.choose(given, "flag", built_in=built_in)
    if found.saved is None:
        _check_networks(now)
        _check_made_for(made_for, now.values["algorithm"], found.preset)
        if now.values["float32_history"] and not now.values["init_from"]:
            # It belongs to the weights of an old run, whose settings may serve as a preset.
            now.take({"float32_history": False}, "default")
    else:
        # Before the new algorithm finds fault with settings that were made for the old one.
        check_algorithm(found.saved.learner.algorithm, now.values["algorithm"], given["resume"])
        now.take(_of(found.saved, ["float32_history"]), RESUMED)
        if now.values["action_masks"] is None:
            now.take(_of(found.saved, ["action_masks"]), RESUMED)
        stored = found.saved.environment.env_kwargs
        if now.values["env_kwargs"] != stored:
            repeated = migration.repeated_keywords(now.values["env_kwargs"], stored)
            now.values["env_kwargs"] = merged_keywords(stored, repeated)
        if now.sources["learning_rate"] == RESUMED and "learning_rate" not in found.saved.learner.from_spaces:
            # A repeated --from-spaces would divide the run's rate by the network's width once more.
            now.values["from_spaces"] = tuple(name for name in now.values["from_spaces"] if name != "learning_rate")

    def of_preset(name: str) -> bool:
        return built_in and name not in now.chosen

    if of_preset("action_penalty") and now.values["action_penalty"] and not now.values["scale_actions"]:
        # 0 may then be a bound of the actions, or beyond it.
        now.take({"action_penalty": 0.0}, "scale_actions is off")
    evaluates_on_own = now.values["eval_every"] is not None and now.values["eval_simulators"] == "own"
    if evaluates_on_own and of_preset("simulators") and of_preset("total_simulators"):
        now.choose({"simulators": 1}, "eval_simulators is own", built_in=True)
    budget = now.values["total_steps"]
    for name, largest in (("batch_steps", largest_batch(budget)), ("cautious_steps", longest_caution(budget))):
        if of_preset(name) and (now.values[name] or 0) > largest:
            now.take({name: largest}, "derived from total_steps")
    _follow_budget(found)
    return found


def with_file(given: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a preset file that acts as flags, and selects no preset itself, by its values. Raises ConfigError."""
    if not given.get("preset") or not (preset := read_preset(given["preset"])).is_open:
        return dict(given)
    return preset.values | {name: value for name, value in given.items() if name != "preset"}


def _follow_budget(found: Resolution) -> None:
    """Raise a lambda that an earlier run's budget chose. With it, the steps of a larger one can make a policy worse."""
    now = found.settings
    is_inherited = now.sources["gae_lambda"] in (RESUMED, TRAINED) and "gae_lambda" not in now.values["from_spaces"]
    if not (is_inherited and now.values["interleave"]):
        return
    earlier = found.saved or _trained(now.values["init_from"])
    suited = lambda_for(now.values["total_steps"])
    if now.values["gae_lambda"] == lambda_for(earlier.run.total_steps) < suited:
        now.take({"gae_lambda": suited}, "derived from total_steps")


def _check_networks(now: Sourced) -> None:
    """Raise ConfigError if the algorithm has no use for the networks of --init-from."""
    name = now.values["algorithm"]
    spec = spec_for(name)
    if run := now.values["init_from"]:
        other = _trained(run).learner.algorithm
        if spec_for(other).family != spec.family:
            remedy = f"give --algorithm {other}"
            if "replay_from" in spec.settings:
                remedy += ", or use its transitions with --replay-from"
            raise ConfigError.because("init_from", f"{run} has the networks of {other}, not of {name}; {remedy}")


def _check_made_for(made_for: str, algorithm: str, preset: Preset | None) -> None:
    """Raise ConfigError if settings that were made for another algorithm would silently cripple this one."""
    own = spec_for(algorithm).preset
    # An algorithm may borrow another's preset, and then that one's other presets.
    if made_for in (algorithm, load_preset(own).learner.algorithm):
        return
    if preset is None:
        remedy = "name the environment with --env, and give no config"
        raise ConfigError.because("algorithm", f"the other settings are for {made_for}, not {algorithm}; {remedy}")
    remedy = f"use {own} or no preset, and name the environment with --env"
    raise ConfigError.because(
        "preset", f"{preset.built_in or preset.name} is for {made_for}, not {algorithm}; {remedy}"
    )


def _put_preset_over_run(found: Resolution, given: Mapping[str, Any]) -> None:
    """A requeued job repeats its preset. A built-in one must not change the run, whichever release began it."""
    now = found.settings
    if not given.get("preset"):
        return
    preset = read_preset(given["preset"])
    source = f"preset {preset.name}"
    if preset.name == preset.built_in:
        # So that the preset of another environment is refused.
        now.take({"env": preset.beneath().values["env"]}, source)
        found.notes.append(f"the run keeps its own settings, not those of the {source}")
    elif preset.complete:
        derived = {"from_spaces", *preset.values.get("from_spaces", ())}
        now.take({name: value for name, value in preset.values.items() if name not in derived}, source)
    else:
        now.choose(preset.values, source, built_in=False)


def _start_from_preset(found: Resolution, preset: Preset, given: Mapping[str, Any]) -> None:
    found.settings = now = preset.beneath()
    if preset.built_in and (folder := given.get("init_from", preset.values.get("init_from"))):
        now.choose(_of(_trained(folder), INHERITED), TRAINED, built_in=True)
    _take_defaults_of_kind(now, {**preset.values, **given} if preset.name != preset.built_in else given)
    preset.put_over(now)


def _take_defaults_of_kind(now: Sourced, chosen: Mapping[str, Any]) -> None:
    """Take what the kind of simulator prefers, for the settings that are neither `chosen` nor those of a run."""
    kind = kind_named_by({**now.values, **chosen})
    fixed = {*chosen, *(name for name, source in now.sources.items() if source == TRAINED)}
    defaults = {
        name: value
        for name, value in kind.default_settings().items()
        if name not in fixed and DERIVED_FROM.get(name) not in fixed
    }
    now.choose(defaults, f"default for {kind.config.env}", built_in=True)


def _start_from_config(found: Resolution, base: TrainConfig) -> None:
    """What the caller has changed in a built-in preset is neither chosen by the spaces nor kept from the run."""
    now, values = found.settings, settings.values(base)
    built_in = base.run.preset if base.run.preset in preset_names() else None
    original = settings.values(load_preset(built_in)) if built_in else values
    edits = {name: value for name, value in values.items() if value != original[name] and name != "from_spaces"}
    now.take(values, CONFIG)
    if found.saved is not None and values["from_spaces"]:
        # The spaces have chosen for this run already.
        now.take(_of(found.saved, [*values["from_spaces"], "from_spaces"]), RESUMED)
    # Once the spaces have chosen, it is a run's own configuration, and repeats that run as it is.
    if values["from_spaces"] or not original["from_spaces"]:
        edits = dict(off for name, off in MODIFIED_BY.items() if name in edits) | edits
    fixed = edits.keys() & original["from_spaces"]
    now.take(edits | {"from_spaces": tuple(name for name in now.values["from_spaces"] if name not in fixed)}, CONFIG)


def _of(config: TrainConfig, names: Iterable[str]) -> dict[str, Any]:
    values = settings.values(config)
    return {name: values[name] for name in names}


def saved_run(resume: Path) -> TrainConfig | None:
    """The settings of the run to be resumed; None if it was killed before it had any. Raises ConfigError."""
    folder = at_home("resume", resume)
    with reaching("resume", resume):
        if not folder.is_dir():
            what = "the folder of a run, not a file" if folder.exists() else "the folder of a run; there is none here"
            raise ConfigError("resume", str(resume), what)
    return saved_config(folder)


def _trained(folder: Path) -> TrainConfig:
    return trained_config(at_home("init_from", folder), "init_from")


def _require_code(now: Sourced, given: Mapping[str, Any]) -> None:
    """No file may choose what code runs: raise ConfigError unless the user names it again, or replaces it."""
    unnamed, origin = [], "preset"
    for flag, value in now.config.code:
        name = flag[2:].replace("-", "_")
        if name not in given or (isinstance(given[name], tuple) and value not in given[name]):
            unnamed.append(f"{flag} {shlex.quote(value)}")
            origin = {RESUMED: "resume", TRAINED: "init_from"}.get(now.sources[name], origin)
    if unnamed:
        remedy = f"add {' '.join(unnamed)} to allow the import"
        if any("__main__:" in one or "<" in one or "functools:" in one for one in unnamed):
            remedy = f"pass the same callables to gala_mpi.train again ({', '.join(unnamed)})"
        raise ConfigError.because(origin, f"{given.get(origin) or now.values[origin]} uses your own code; {remedy}")
