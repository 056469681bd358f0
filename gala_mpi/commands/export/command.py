"""gala-mpi export runs/pong --out policy.onnx: a run's policy as a file that other programs can use.

The file is made in memory, run again, and compared with the policy on random observations. Only then is it written.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from gala_mpi.config import TrainConfig, arguments
from gala_mpi.errors import ConfigError, UsageError, at_home, check_writable, reaching
from gala_mpi.files import write_file
from gala_mpi.inference.options import RunOptions, configuration, stored_layout
from gala_mpi.inference.parameters import MEMBERS, find
from gala_mpi.user_code import kind_and_text

if TYPE_CHECKING:
    from gala_mpi.learning.envs.environments import Simulators

HELP = "Write a run's policy for programs without this package: gala-mpi export runs/pong --out policy.onnx"
SUFFIXES = (".onnx", ".pt2")
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ExportOptions(RunOptions):
    """Whose policy is written, and where."""

    policy: str = "auto"
    """mean: the mean of all ranks' newest policies; best: the best by mean return in training; or the number of a rank.
    auto: mean, or best under --exchange none."""
    out: Path = Path("policy.onnx")
    """The file: .onnx for ONNX, .pt2 for torch.export."""

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "out", at_home("out", self.out))
        if self.out.suffix.lower() not in SUFFIXES:
            raise ConfigError("out", str(self.out), f"a file whose name ends with {' or '.join(SUFFIXES)}")
        if self.policy == MEMBERS:
            raise ConfigError("policy", self.policy, "one policy: mean, best, or the number of a rank")


def help_text(_args: list[str]) -> str:
    """What `gala-mpi export --help` prints."""
    return arguments.help_text(ExportOptions, "export", HELP)


def report(args: list[str]) -> str:
    """Write the file; what there is to say of it. Raises UsageError."""
    options = arguments.parse(ExportOptions, "export", HELP, args)
    check_writable("out", options.out)
    # An environment may change the working folder.
    out = options.out.absolute()
    config = configuration(options)
    (learned,) = find(options.run, (options.policy,), config)
    # Only now: torch takes seconds to import, and a bad option should be told at once.
    from gala_mpi.commands.export.formats import FORMATS
    from gala_mpi.commands.export.program import Program, differences, examples
    from gala_mpi.inference.policy import make_again

    form = FORMATS[options.out.suffix.lower()]()
    simulators, notes = _environment(config, options)
    observations, actions = simulators.observations, simulators.actions
    policy = make_again(config, observations, actions, learned)
    program = Program(policy, actions)
    inputs = examples(observations, policy.state_size)
    try:
        data = form.make(program, inputs)
        found = form.run(data, program, inputs)
    except Exception as error:
        # Of a network of the user's, say, that goes by the values of what it sees.
        raise UsageError(f"--out: the exporter cannot take this policy ({kind_and_text(error)})") from error
    if unlike := list(differences(policy, actions, inputs, found)):
        raise UsageError(
            f"--out: nothing is written, as the exported policy differs from the run's: {'; '.join(unlike)}"
        )
    with reaching("out", str(options.out)):
        write_file(out, data)
    lines = [f"{options.out}: {learned.name}, update {learned.update:,}, {len(data):,} bytes"]
    for title, arrays in (("takes", inputs), ("gives", found)):
        lines += [f"  {title} {name}: {values.dtype} (N{_axes(values.shape)})" for name, values in arrays.items()]
    lines += [f"  {note}" for note in notes]
    if config.learner.normalise_rewards:
        lines.append("  values are returns of normalised rewards, not of the environment's own")
    return "\n".join(lines)


def _environment(config: TrainConfig, options: ExportOptions) -> tuple[Simulators, list[str]]:
    """A closed simulator with the run's spaces, and what the file's user must do to feed it. Raises UsageError."""
    from gala_mpi.inference.policy import as_trained
    from gala_mpi.learning.envs.atari import describe_atari, is_atari
    from gala_mpi.learning.envs.tasks import make_simulators

    layout, single = stored_layout(options), replace(config.environment, simulators=1, simulator_groups=1, workers=0)
    simulators = make_simulators(single, 1, stream=(config.run.seed, 0))
    own_order = simulators.observations.contents
    try:
        for warning in as_trained(simulators, config, layout):
            log.warning("%s", warning)
    finally:
        simulators.close()
    notes, order = [], simulators.observations.contents
    if not simulators.observations.plain:
        how = "as by" if order == own_order else "as in training: the environment's key order differs, so do not use"
        notes.append(f"a row of observations: {order}, {how} gymnasium.spaces.flatten")
    given, classes = ", ".join(single.wrapper), ", ".join(simulators.chain.wrappers)
    if given or classes:
        named = f"{given} (whole chain: {classes})" if given and classes else given or classes
        notes.append(f"the file lacks the wrappers {named}: apply them to the environment, in this order")
    if is_atari(single.env):
        notes.append(f"the file lacks the preprocessing. {describe_atari(single)}")
    return simulators, notes


def _axes(shape: tuple[int, ...]) -> str:
    return "".join(f", {length}" for length in shape[1:])
