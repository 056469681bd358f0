"""gala-mpi export runs/pong --out policy.onnx: a run's policy as a file that other programs can use.

The file is made in memory, run again, and compared with the policy on random observations. Only then is it written.
C source makes that comparison in its self-test, so that the export needs no compiler.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.errors import ConfigError, UsageError, at_home
from gala_mpi.evaluation.options import ANONYMOUS, RUN, RunOptions, configuration
from gala_mpi.evaluation.parameters import MEMBERS, find, refuse_unfit
from gala_mpi.export.destination import check_destinations, source_paths, write_exports
from gala_mpi.export.modelica_names import KEYWORDS
from gala_mpi.runs.run_folder import trained_config
from gala_mpi.runs.signals import SIGNALS_FILE, Signals, read_signals
from gala_mpi.runs.spaces_file import read_description
from gala_mpi.settings import TrainConfig, arguments
from gala_mpi.settings.ranges import above_zero
from gala_mpi.user_code import kind_and_text

if TYPE_CHECKING:
    from gala_mpi.control.stages import Stages
    from gala_mpi.envs.spaces import Actions, Observations
    from gala_mpi.learning.policies.networks import Policy

HELP = "Write a run's policy for programs without this package: gala-mpi export runs/pong --out policy.onnx"
C, FMU, MODELICA = ".c", ".fmu", ".mo"
SUFFIXES = (".onnx", ".pt2", C, FMU, MODELICA)
# Fortran allows 63 characters, with the longest suffix.
PREFIX = re.compile("[A-Za-z][A-Za-z0-9_]{0,39}")


@dataclass(frozen=True)
class ExportOptions(RunOptions):
    """Whose policy is written, and where."""

    policy: str = "auto"
    """auto: the run's policy, which is the mean of all ranks, or the best checkpoint if the evidence favours it. It is
    refused if it is untrained, or known to be worse than no control. Else mean, best, or the number of a rank."""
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
    # An environment may change the working folder.
    out = options.out.absolute()
    suffix = out.suffix.lower()
    paths = source_paths(options.out) if suffix == C else (options.out,)
    check_destinations(paths)
    stored = _from_stored_spaces(options)
    config = configuration(options, environment=not stored, controller=False)
    (learned,) = find(options.run, (options.policy,), config)
    if options.policy == "auto":
        refuse_unfit(options.run, learned)
    signals = _signals(options)
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.control.stages import Stages
    from gala_mpi.evaluation.policy import make_again
    from gala_mpi.export.c_source import write_sources
    from gala_mpi.export.controller import Controller
    from gala_mpi.export.fortran_module import order_notes
    from gala_mpi.export.sampled import write_block, write_fmu

    trained = trained_config(options.run, RUN).environment
    observations, actions, notes = _stored(config, options, signals) if stored else _environment(config, options)
    policy = make_again(config, observations, actions, learned)
    stages = Stages(config.environment, observations, actions, ramps=True)
    if suffix in (FMU, MODELICA):
        assert signals.period_s is not None
        sampled = Controller.of(config, policy, stages, signals.period_s)
        lines = write_fmu(out, sampled, options.fmi_version) if suffix == FMU else write_block(out, sampled)
    elif suffix == C:
        # The stored spaces do without the wrappers, but a solver that is to run alone cannot.
        as_trained = replace(config, environment=trained) if stored else config
        write_sources(out, options.prefix, as_trained, policy, stages, signals.period_s)
        lines = _stage_notes(config, stages, "base_action", f"call {options.prefix}_ramp at every time step")
        lines += order_notes(options.prefix, observations, actions)
    else:
        lines = _write_program(out, config, policy, stages)
        lines += _signal_notes(observations, actions, signals.period_s)
        lines += _stage_notes(config, stages, "base_actions", "move linearly from ramp_from to actions in each period")
    if learned.reason:
        lines.append(f"{learned.name} is the run's policy: {learned.reason}")
    title = f"{', '.join(map(str, paths))}: {learned.name}, update {learned.update:,}"
    return "\n  ".join([title, *lines, *notes])


def _write_program(out: Path, config: TrainConfig, policy: Policy, stages: Stages) -> list[str]:
    """Write a format that torch exports, once it has been run and compared. Return its arrays. Raises UsageError."""
    from gala_mpi.export.formats import FORMATS
    from gala_mpi.export.program import VALUES, Program

    form = FORMATS[out.suffix.lower()]()
    program = Program(policy, stages, masked=bool(config.environment.action_masks))
    inputs = program.examples()
    try:
        data = form.make(program, inputs)
        results = form.run(data, program, inputs)
    except Exception as error:
        # Of a network of the user's, say, that goes by the values of what it sees.
        raise UsageError(f"--out: the exporter cannot take this policy ({kind_and_text(error)})") from error
    if unlike := list(program.differences(inputs, results)):
        raise UsageError(
            f"--out: nothing is written, as the exported policy differs from the run's: {'; '.join(unlike)}"
        )
    write_exports({out: data})
    lines = [f"{len(data):,} bytes"]
    for title, arrays in (("takes", inputs), ("gives", results)):
        lines += [f"{title} {name}: {values.dtype} (N{_axes(values.shape)})" for name, values in arrays.items()]
    if config.learner.normalise_rewards and VALUES in results:
        lines.append("values are returns of normalised rewards, not of the environment's own")
    return lines


def _stage_notes(config: TrainConfig, stages: Stages, base_argument: str, how_to_ramp: str) -> list[str]:
    """Say what the caller of C or of a torch format must pass, and do between its calls."""
    notes = []
    if stages.correction:
        lacks = f"the file lacks the base controller {config.environment.base_controller}"
        notes.append(f"{lacks}: pass its action as {base_argument}; the result includes it")
    held = {"the history": stages.history, "the last action for the rate limit": stages.limit, "the ramp": stages.ramp}
    if names := " and ".join(name for name, stage in held.items() if stage):
        notes.append(f"the state holds {names}: pass it on from step to step, and zeros when an episode begins")
    if stages.ramp:
        notes.append(f"training ramped each action: {how_to_ramp}")
    return notes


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


def _stored(config: TrainConfig, options: ExportOptions, signals: Signals) -> tuple[Observations, Actions, list[str]]:
    """As `_environment`, from the run's files alone."""
    from gala_mpi.evaluation.policy import stored_spaces

    _refuse_unknown_actuators(options.run, signals)
    observations, actions = stored_spaces(options.run, config)
    notes = [] if observations.plain else [f"a row of observations: {observations.contents}"]
    wrappers = trained_config(options.run, RUN).environment.wrapper
    # Names outlast only those wrappers that leave their numbers as they are.
    if wrappers and not (signals.observations and signals.actions):
        remedy = "if it changes only rewards, name the environment and the wrapper again; else"
        _refuse_wrappers(options, wrappers, remedy)
    if wrappers:
        notes.append(f"the file lacks the wrappers {', '.join(wrappers)}: apply them to the environment, in this order")
    return observations, actions, notes


def _refuse_unknown_actuators(run: Path, signals: Signals) -> None:
    """Raise ConfigError for a plant's run whose signals, of format 1, do not tell of rounding and ramps."""
    from gala_mpi.envs.kinds.registry import kind_of

    trained = trained_config(run, RUN).environment
    if not signals.actions or kind_of(trained).starts_anywhere:
        return
    if json.loads((run / SIGNALS_FILE).read_bytes())["format"] == 1:
        fault = "this run of an earlier release has not stored which actions its plant rounds or ramps"
        raise ConfigError.because("env", f"{fault}; name its task file, as in --env {Path(trained.env).name}")


def _refuse_wrappers(options: ExportOptions, wrappers: Sequence[str], remedy: str = "") -> None:
    """Raise ConfigError for a format whose ports are wired to the plant directly, where no wrapper can be applied."""
    if wrappers and options.out.suffix.lower() in (FMU, MODELICA):
        fault = f"the policy was trained behind {wrappers[-1]}, which may change observations or actions"
        remedy = f"{remedy} export to C or ONNX and apply it yourself, or train without it".strip()
        raise ConfigError.because("out", f"{fault}, and which an FMU or a Modelica block cannot hold; {remedy}")


def _environment(config: TrainConfig, options: ExportOptions) -> tuple[Observations, Actions, list[str]]:
    """The run's spaces without masks, and what the file's user must do to feed it. Raises UsageError."""
    from gala_mpi.envs.kinds.registry import kind_of
    from gala_mpi.evaluation.policy import closed_simulator, with_stored_signals

    simulators, reordered = closed_simulator(options, config)
    _refuse_wrappers(options, simulators.chain.transforming)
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
    observations, actions = with_stored_signals(options.run, observations, simulators.actions)
    # The environment's own signals also tell of rounding and ramps that an older run has not stored.
    return observations, simulators.actions if simulators.actions.signals == actions.signals else actions, notes


def _axes(shape: tuple[int, ...]) -> str:
    return "".join(f", {length}" for length in shape[1:])
