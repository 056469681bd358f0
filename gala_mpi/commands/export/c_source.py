"""A policy as C source, with a header and a Fortran module. The user's names enter only comments. Local."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from string import Template
from typing import cast

import numpy as np
import torch
from gymnasium.spaces import Box

from gala_mpi.commands.export.c_layers import ONLY_DENSE, Layers
from gala_mpi.commands.export.fortran_module import module_fields
from gala_mpi.commands.export.program import EXAMPLES, OBSERVATIONS, examples, state_size
from gala_mpi.commands.export.signal_comments import signal_fields
from gala_mpi.commands.export.windows import action_scaling
from gala_mpi.config import TrainConfig
from gala_mpi.envs.history import History
from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.envs.rate_limit import RateLimit
from gala_mpi.envs.spaces import Actions, Array, Observations
from gala_mpi.errors import ConfigError, reaching
from gala_mpi.files import write_file
from gala_mpi.learning.policies.networks import Policy
from gala_mpi.learning.policies.normalised_inputs import NormalisedInputs
from gala_mpi.learning.policies.player import Player
from gala_mpi.learning.policies.user_module import is_user_module

MARK = "Written by gala-mpi export."
LACKS = """
/* This policy corrects a base controller, which is not in this file. An observation ends with the controller's action,
   clipped to the action bounds. Add the policy's action to that, and clip the sum. */"""
LIMITED = """
/* Each action stays within a rate limit of the last, which is in the state. Zeros stand for the initial action. */"""
LIMITED_LACKS = """
/* This policy corrects a base controller, which is not in this file. An observation ends with the controller's action,
   clipped to the action bounds. The action that the policy gives includes it: add nothing. */"""
# Of the self-test, in units of the network's outputs.
TOLERANCE = 1e-3
C_TYPES = {"observation": "const double", "action": "double", "state": "float", "mask": "const int"}


def write_sources(
    out: Path,
    prefix: str,
    config: TrainConfig,
    policy: Policy,
    seen: Observations,
    actions: Actions,
    period_s: float | None = None,
    limit: RateLimit | None = None,
    sampling: Sequence[str] = (),
) -> list[Path]:
    """Write `out`, and the other two files beside it. Raises ConfigError, rather than replace the user's code."""
    fields, source = policy_source(prefix, config, policy, seen, actions, limit)
    fields.update(signal_fields(prefix, seen, actions, period_s, sampling))
    header, alone, module = (filled(name, fields) for name in ("policy.h", "alone.c", "policy.f90"))
    files = {
        out: header + source + alone,
        out.with_suffix(".h"): header,
        out.with_name(f"{out.stem}_module.f90"): module,
    }
    write_unless_foreign(files)
    return list(files)


def write_unless_foreign(files: Mapping[Path, str]) -> None:
    """Write these texts, which begin with MARK. Raises ConfigError, rather than replace a file that does not."""
    with reaching("out", str(next(iter(files)))):
        for path in filter(Path.exists, files):
            if not (path.is_file() and MARK.encode() in path.read_bytes()[:80]):
                raise ConfigError.because(
                    "out", f"{path} is not from an earlier export; move it, or choose another name"
                )
        for path, text in files.items():
            write_file(path, text.encode())


def filled(name: str, fields: Mapping[str, object]) -> str:
    """The text of a template, such as "policy.c", with these fields."""
    return Template(_template(name)).substitute(fields)


def _template(name: str) -> str:
    return (resources.files(__package__) / "templates" / f"{name}.in").read_text("utf-8")


def policy_source(
    prefix: str, config: TrainConfig, policy: Policy, seen: Observations, actions: Actions, limit: RateLimit | None
) -> tuple[dict[str, object], str]:
    """The fields of the templates, and the C that acts. The spaces are those before any limit. Raises ConfigError."""
    if limit is None:
        fields = _policy_fields(prefix, config, policy, seen, actions)
        return fields, filled("policy.c", fields)
    network = _policy_fields(f"{prefix}_network", config, policy, limit.observations, limit.actions)
    state = cast(int, network["state"]) + limit.state_size
    fields = network | _interface(prefix, seen, actions, state, 0)
    fields["lacks"] = LIMITED + LIMITED_LACKS if limit.corrects else LIMITED
    arrays = {name: getattr(limit, name) for name in ("low", "high", "initial", "most")}
    if not limit.corrects:
        arrays["moves"] = limit.is_limited.astype(int)
    parts = [
        f"\nstatic int {prefix}_network_act({network['parameters']});\nstatic int {prefix}_network_self_test(void);",
        filled("policy.c", network),
        *(array_definition(f"limit_{name}", values) for name, values in arrays.items()),
        filled("limit.c", fields | {"corrects": int(limit.corrects), "rounding": repr(limit.rounding)}),
    ]
    return fields, "\n".join(parts)


def _interface(prefix: str, seen: Observations, actions: Actions, state: int, mask: int) -> dict[str, object]:
    """The fields that describe the call, whose state and mask have these sizes."""
    counts = math.prod(seen.shape), actions.count, state, mask
    sizes = {name: count for name, count in zip(C_TYPES, counts, strict=True) if count}
    shapes: dict[str, tuple[int, ...]] = {name: (size,) for name, size in sizes.items()}
    shapes["observation"] = seen.shape
    shapes["action"] = actions.space.shape or (1,)
    return dict(
        zip(("observations", "actions", "state", "mask"), counts, strict=True),
        prefix=prefix,
        PREFIX=prefix.upper(),
        parameters=", ".join(f"{C_TYPES[name]} *{name}" for name in sizes),
        arguments=", ".join(sizes),
        **module_fields(prefix, shapes, _template("shaped.f90")),
    )


def _policy_fields(
    prefix: str, config: TrainConfig, policy: Policy, seen: Observations, actions: Actions
) -> dict[str, object]:
    """The fields of the templates for a policy with these spaces, before any history. Raises ConfigError."""
    if is_user_module(config.policy.network):
        raise ConfigError.because("out", ONLY_DENSE)
    environment = config.environment
    history = History.of(environment, seen, actions)
    shown = history.observations if history else seen
    layers = Layers(policy, shown)
    mask = sum(actions.choices) * environment.action_masks
    interface = _interface(prefix, seen, actions, state_size(policy, history), mask)
    arrays = _of_observations(policy, seen, math.prod(shown.shape))
    defines = _macros(config, policy, layers, actions, history)
    defines["CLIPPED"] = bool(np.isfinite(arrays["farthest"]).all())
    chosen = _greedy_rows(policy, actions, history, arrays["examples"].reshape(EXAMPLES, *seen.shape))
    arrays |= _of_actions(actions, chosen) | layers.arrays
    if history and history.layout.actions and not actions.choices:
        arrays |= zip(("window_centre", "window_unit"), action_scaling(history), strict=True)
    return dict(
        interface,
        mark=MARK,
        lacks=LACKS * bool(environment.base_controller),
        seen="float" if shown.dtype == np.float32 else "double",
        width=math.prod(shown.shape),
        history=filled("history.c", interface) if history else "",
        examples=EXAMPLES,
        defines="\n".join(f"#define {name} {int(value)}" for name, value in defines.items()),
        arrays="\n".join(array_definition(*item) for item in arrays.items()),
        layers="\n    ".join(layers.statements),
        outputs=layers.outputs,
    )


def _macros(
    config: TrainConfig, policy: Policy, layers: Layers, actions: Actions, history: History | None
) -> dict[str, int]:
    environment = config.environment
    macros = {
        "LAYER_NORM": any(isinstance(layer, torch.nn.LayerNorm) for layer in policy.modules()),
        "SQUASHES": bool(policy.core) or any("squashed" in statement for statement in layers.statements),
        "CORE": policy.core.size if policy.core else 0,
        "CORE_STATE": policy.state_size,
        "LSTM": config.policy.core == "lstm",
        "CHOICES": sum(actions.choices),
        "MASKED": environment.action_masks,
        "OF_SOLVER": False,
        "MAX_EPISODE_STEPS": environment.max_episode_steps or 0,
        "WINDOW_SIZE": history.layout.size if history else 0,
        **kind_of(environment).c_macros(),
    }
    if history:
        macros["WINDOW_FIRST_ACTION"] = history.layout.action_columns.start
        macros["WINDOW_ACTION_SIZE"] = history.layout.action_size
        macros["DOUBLE_ACTIONS"] = actions.space.dtype == np.float64
    return macros


def _of_observations(policy: Policy, seen: Observations, width: int) -> dict[str, Array]:
    """The normalisation of the network's `width` inputs, which begin with the observation; and example observations."""
    rows = examples(seen, 0)[OBSERVATIONS].reshape(EXAMPLES, -1).astype(float)
    mean, factor, farthest = np.outer([0, 1, np.inf], np.ones(width))
    if isinstance(policy.inputs, NormalisedInputs):
        mean, factor, farthest = policy.inputs.scaling
        # Samples of the space may all lie beyond the clip.
        own = slice(rows.shape[1])
        noise = np.random.default_rng(0).standard_normal(rows.shape)
        usual = mean[own] + noise / np.where(factor > 0, factor, 1)[own]
        rows = np.where(np.isfinite(farthest[own]), usual, rows)
    kind = np.float64 if seen.dtype == np.float64 else np.float32
    return {"mean": mean, "factor": factor, "farthest": farthest, "examples": rows.astype(kind).astype(float)}


def _greedy_rows(policy: Policy, actions: Actions, history: History | None, observations: Array) -> Array:
    """What the policy chooses (T, k) in an episode of these observations (T, ...), before it is decoded."""
    player = Player(policy, 1, 0, greedy=True)
    if history is None:
        return np.concatenate([player.act(one[None]) for one in observations]).astype(float)
    rows = []
    state = history.start(1)
    for observation in observations:
        shown = history.shown(state, observation[None])
        rows.append(player.act(shown))
        state = history.after(shown, actions.decode(rows[-1]))
    return np.concatenate(rows).astype(float)


def _of_actions(actions: Actions, rows: Array) -> dict[str, Array]:
    """With the actions that the self-test expects, given the policy's `rows`."""
    space = actions.space
    ones = np.ones(actions.count)
    if not isinstance(space, Box):
        start = np.ravel(getattr(space, "start", 0)) * ones
        return {
            "edges": np.cumsum([0, *actions.choices]),
            "start": start,
            "expected": rows + start,
            "tolerance": 0 * ones,
        }
    centre, half_range, low, high = (
        np.ravel(one) * ones for one in (*(actions.scaling or (0, 1)), space.low, space.high)
    )
    return {
        **{"centre": centre, "half_range": half_range, "low": low, "high": high},
        "expected": (centre + half_range * rows).clip(low, high),
        "tolerance": TOLERANCE * half_range * np.abs(rows).max(0, initial=1),
    }


def array_definition(name: str, values: Array) -> str:
    """A static array of C, with all digits. Infinity becomes the largest number."""
    kind, form = {"f": ("float", "{:.8e}f"), "d": ("double", "{!r}")}.get(values.dtype.char, ("int", "{}"))
    numbers = ", ".join(map(form.format, np.nan_to_num(values).ravel().tolist()))
    return "\n    ".join(textwrap.wrap(f"static const {kind} {name}[] = {{{numbers}}};", 116, break_on_hyphens=False))
