"""gala-mpi export runs/pong --out policy.onnx: a run's policy as a file that other programs can use.

The file is made in memory, run again, and compared with the policy on random observations. Only then is it written.
C source makes that comparison in its self-test, so that the export needs no compiler.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.commands.export.modelica_names import KEYWORDS
from gala_mpi.config import TrainConfig, arguments
from gala_mpi.config.ranges import above_zero
from gala_mpi.errors import ConfigError, UsageError, at_home, check_writable, reaching
from gala_mpi.files import write_file
from gala_mpi.inference.options import ANONYMOUS, RUN, RunOptions, configuration
from gala_mpi.inference.parameters import MEMBERS, find
from gala_mpi.storage.run_folder import trained_config
from gala_mpi.storage.signals import Signals, read_signals, unreadable
from gala_mpi.storage.spaces_file import read_description
from gala_mpi.user_code import kind_and_text

if TYPE_CHECKING:
    from gala_mpi.envs.spaces import Actions, Observations

HELP = "Write a run's policy for programs without this package: gala-mpi export runs/pong --out policy.onnx"
FMU, MODELICA = ".fmu", ".mo"
SUFFIXES = (".onnx", ".pt2", ".c", FMU, MODELICA)
APPENDS = "append the controller's action, clipped to the action bounds, to each flat observation"
CORRECTS = "the file gives a correction: add it to that action, and clip the sum to the bounds"
INCLUDES = "the file gives the corrected action within its rate limit: add nothing to it"
KEEPS_LIMIT = "the rate limit needs the state: pass it on from step to step, and zeros when an episode begins"
KEEPS_HISTORY = "the state holds the history: pass it on from step to step, and zeros when an episode begins"
# Fortran allows 63 characters, with the longest suffix.
PREFIX = re.compile("[A-Za-z][A-Za-z0-9_]{0,39}")


@dataclass(frozen=True)
class ExportOptions(RunOptions):
    """Whose policy is written, and where."""

    policy: str = "auto"
    """mean: the mean of all ranks' newest policies; best: the best by mean return in training; or the number of a rank.
    auto: mean, or best under --exchange none."""
    out: Path = Path("policy.onnx")
    """The file: .onnx for ONNX, .pt2 for torch.export, .c for C source with a header and a Fortran module, .fmu
    for an FMU, .mo for a Modelica block."""
    prefix: str = "policy"
    """C and Fortran: what all names begin with, so that a program can have several policies."""
    period_s: float | None = None
    """The control period in seconds, for a run that has stored none. An FMU and a Modelica block need one."""
    fmi_version: int = 2
    """FMU: the version of the standard, 2 or 3."""

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "out", at_home("out", self.out))
        if self.out.suffix.lower() not in SUFFIXES:
            raise ConfigError("out", str(self.out), f"a file whose name ends with {' or '.join(SUFFIXES)}")
        if not PREFIX.fullmatch(self.prefix):
            raise ConfigError("prefix", self.prefix, "a letter, then up to 39 letters, digits or underscores")
        above_zero(self, "period_s")
        if self.fmi_version not in (2, 3):
            raise ConfigError("fmi_version", self.fmi_version, "2 or 3")
        name = self.out.stem
        if self.out.suffix.lower() == MODELICA and (not PREFIX.fullmatch(name) or name in KEYWORDS):
            raise ConfigError("out", str(self.out), "a file that is named like a Modelica block, such as Controller.mo")
        if self.policy == MEMBERS:
            raise ConfigError("policy", self.policy, "one policy: mean, best, or the number of a rank")


def help_text(_args: list[str]) -> str:
    """What `gala-mpi export --help` prints."""
    return arguments.help_text(ExportOptions, "export", HELP)


def report(args: list[str]) -> str:
    """Write the file; what there is to say of it. Raises UsageError."""
    options = arguments.parse(ExportOptions, "export", args)
    check_writable("out", options.out)
    # An environment may change the working folder.
    out = options.out.absolute()
    stored = _from_stored_spaces(options)
    config = configuration(options, environment=not stored, controller=False)
    (learned,) = find(options.run, (options.policy,), config)
    signals = _signals(options)
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.commands.export.c_source import write_sources
    from gala_mpi.commands.export.controller import Controller
    from gala_mpi.commands.export.formats import FORMATS
    from gala_mpi.commands.export.fortran_module import order_notes
    from gala_mpi.commands.export.limited import LimitedProgram
    from gala_mpi.commands.export.program import MASKS, Program, example_masks, examples
    from gala_mpi.commands.export.sampled import write_block, write_fmu
    from gala_mpi.envs.corrected import corrected_spaces
    from gala_mpi.envs.history import History
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.envs.rate_limit import RateLimit
    from gala_mpi.inference.policy import make_again

    form = FORMATS[suffix]() if (suffix := out.suffix.lower()) in FORMATS else None
    observations, actions, notes = (_stored if stored else _environment)(config, options)
    sampling = kind_of(trained_config(options.run, RUN).environment).sampling_notes(options.run)
    notes = [*sampling, *notes]
    policy = make_again(config, observations, actions, learned)
    observations, actions = _named(options.run, observations, actions, signals)
    if suffix in (FMU, MODELICA):
        assert signals.period_s is not None
        sampled = Controller.of(config, policy, observations, actions, signals.period_s)
        lines = write_fmu(out, sampled, options.fmi_version) if suffix == FMU else write_block(out, sampled)
        return "\n  ".join([f"{options.out}: {learned.name}, update {learned.update:,}", *lines, *notes])
    limit = RateLimit.of(config.environment, observations, actions)
    if controller := config.environment.base_controller:
        observations, actions = corrected_spaces(config.environment, observations, actions)
        notes += [f"the file lacks the base controller {controller}", APPENDS, INCLUDES if limit else CORRECTS]
    shown = limit.observations if limit else observations
    if history := History.of(config.environment, shown, limit.actions if limit else actions):
        notes.append(KEEPS_HISTORY)
    if limit:
        notes.append(KEEPS_LIMIT)
    if form is None:
        # The stored spaces do without the wrappers, but a solver that is to run alone cannot.
        trained = replace(config, environment=trained_config(options.run, RUN).environment) if stored else config
        files = write_sources(
            out, options.prefix, trained, policy, observations, actions, signals.period_s, limit, sampling
        )
        notes += order_notes(options.prefix, observations, actions)
        names = ", ".join(str(options.out.with_name(path.name)) for path in files)
        return "\n  ".join([f"{names}: {learned.name}, update {learned.update:,}", *notes])
    masked = config.environment.action_masks
    program = (
        LimitedProgram(policy, limit, history) if limit else Program(policy, actions, masked=masked, history=history)
    )
    inputs = examples(observations, program.state_size)
    if masked:
        inputs[MASKS] = example_masks(actions.choices)
    try:
        data = form.make(program, inputs)
        found = form.run(data, program, inputs)
    except Exception as error:
        # Of a network of the user's, say, that goes by the values of what it sees.
        raise UsageError(f"--out: the exporter cannot take this policy ({kind_and_text(error)})") from error
    if unlike := list(program.differences(inputs, found)):
        raise UsageError(
            f"--out: nothing is written, as the exported policy differs from the run's: {'; '.join(unlike)}"
        )
    with reaching("out", str(options.out)):
        write_file(out, data)
    lines = [f"{options.out}: {learned.name}, update {learned.update:,}, {len(data):,} bytes"]
    for title, arrays in (("takes", inputs), ("gives", found)):
        lines += [f"  {title} {name}: {values.dtype} (N{_axes(values.shape)})" for name, values in arrays.items()]
    lines += [f"  {note}" for note in (*_signal_notes(observations, actions, signals.period_s), *notes)]
    if config.learner.normalise_rewards and "values" in found:
        lines.append("  values are returns of normalised rewards, not of the environment's own")
    return "\n".join(lines)


def _signals(options: ExportOptions) -> Signals:
    """The run's, with the period of the options if it has none. Raises UsageError."""
    signals = read_signals(options.run)
    stored_s, given_s = signals.period_s, options.period_s
    if stored_s and given_s and not math.isclose(stored_s, given_s):
        reason = f"the policy was trained with a period of {stored_s:g} s, and would act wrongly at another"
        raise ConfigError.because("period_s", f"{reason}; leave it out")
    if not (stored_s or given_s) and options.out.suffix.lower() in (FMU, MODELICA):
        reason = "the run has stored no control period; give the seconds that a step of the environment stands for"
        raise ConfigError.because("period_s", reason)
    return replace(signals, period_s=stored_s or given_s)


def _named(run: Path, observations: Observations, actions: Actions, signals: Signals) -> tuple[Observations, Actions]:
    """The spaces with the names that they had in training. Raises UsageError."""
    from gala_mpi.envs.named_spaces import named
    from gala_mpi.envs.spaces import SpaceError

    try:
        return named(observations, actions, signals)
    except SpaceError as error:
        raise unreadable(run, "its names do not fit the run's spaces") from error


def _signal_notes(observations: Observations, actions: Actions, period_s: float | None) -> list[str]:
    sides = {"observations": observations.signals, "actions": actions.signals}
    notes = [f"{side}: {', '.join(one.label for one in signals)}" for side, signals in sides.items() if signals]
    return notes if period_s is None else [*notes, f"call it every {period_s:g} s"]


def _from_stored_spaces(options: ExportOptions) -> bool:
    """Whether to do without the environment: it may not start here, or the command line cannot name its code."""
    from gala_mpi.envs.kinds.registry import kind_of

    trained = trained_config(options.run, RUN).environment
    apart = not kind_of(trained).starts_anywhere or any(
        ANONYMOUS.search(name) for option, name in trained.code if option != "--base-controller"
    )
    return apart and not options.names_environment and read_description(options.run) is not None


def _stored(config: TrainConfig, options: ExportOptions) -> tuple[Observations, Actions, list[str]]:
    """As `_environment`, from the run's files alone."""
    from gala_mpi.inference.policy import stored_spaces

    observations, actions = stored_spaces(options.run, config)
    notes = [] if observations.plain else [f"a row of observations: {observations.contents}"]
    return observations, actions, [*notes, "the file has no wrappers: apply any that training had to the environment"]


def _environment(config: TrainConfig, options: ExportOptions) -> tuple[Observations, Actions, list[str]]:
    """The run's spaces without masks, and what the file's user must do to feed it. Raises UsageError."""
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.inference.policy import closed_simulator

    simulators, reordered = closed_simulator(options, config)
    single, observations, notes = config.environment, simulators.observations.unmasked, []
    if simulators.agents > 1:
        notes.append("each row is one agent")
    if not observations.plain:
        how = "as in training: the environment's key order differs, so do not use" if reordered else "as by"
        notes.append(f"a row of observations: {observations.contents}, {how} gymnasium.spaces.flatten")
    given, classes = ", ".join(single.wrapper), ", ".join(simulators.chain.wrappers)
    if given or classes:
        named = f"{given} (whole chain: {classes})" if given and classes else given or classes
        notes.append(f"the file lacks the wrappers {named}: apply them to the environment, in this order")
    notes += kind_of(single).export_notes()
    return observations, simulators.actions, notes


def _axes(shape: tuple[int, ...]) -> str:
    return "".join(f", {length}" for length in shape[1:])
