"""The parameters that a run has learned: one rank's, the best ones, or the mean of all ranks', now or at a step count.

Under gossip the ranks' parameters stay close to their mean, which is thus a policy too (Assran et al. 2019).
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from gala_mpi.base.errors import ConfigError
from gala_mpi.base.files import first_line
from gala_mpi.base.signals import printable
from gala_mpi.base.units import format_count, spans
from gala_mpi.envs.baselines import is_no_control, name_no_control
from gala_mpi.envs.kinds.registry import find_kind
from gala_mpi.envs.spaces import Actions
from gala_mpi.evaluation.choice import (
    BEST_ONE,
    MEAN,
    choose,
    current_acceptance,
    current_comparisons,
    list_best,
    list_members,
    none_usable,
    read_newest,
    read_usable,
)
from gala_mpi.gossip.state import NONE, Moments, merge
from gala_mpi.runs.checkpoint import (
    FROZEN,
    MOMENTS,
    PARAMETERS,
    Checkpoint,
    CheckpointMetadata,
    Tensors,
    ranks_with_checkpoints,
)
from gala_mpi.runs.evaluations import DEFEATS
from gala_mpi.runs.kept_checkpoints import kept_files, kept_steps
from gala_mpi.runs.outcome import is_final
from gala_mpi.runs.run_folder import read_run_id, saved_config, trained_config
from gala_mpi.runs.stored_settings import evaluates, stored_setting
from gala_mpi.runs.verdicts import VERDICT_FILE, has_last_test
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.spellings import integer

AUTO = "auto"
MEMBERS = "members"
AT = "@"
ALLOWED = f"{MEAN}, {BEST_ONE}, {MEMBERS}, {AT}STEPS, or the number of a rank"
# Only checkpoints within this much training time of the newest are averaged.
TOGETHER_S = 30.0
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Learned:
    """A policy's parameters, as a run has stored them.

    Attributes:
        name: What it is called in tables, such as "mean of 4 ranks".
        update: The latest update that is in it.
        tensors: The parameters by name.
        moments: The running statistics that normalise its observations and rewards, if there are any.
        is_trained: Whether an optimiser has changed it, in this run or in the one of --init-from.
        reason: Why it is the run's policy although there is a newer one, as a clause; otherwise empty.
        earlier_config: The settings under which it was learned, if 0.5.0 handed the run over to SAC since.
        frozen: The frozen parameters and the buffers of a user's network, which are the same on all ranks.
    """

    name: str
    update: int
    tensors: Tensors
    moments: Moments
    is_trained: bool = True
    reason: str = ""
    earlier_config: TrainConfig | None = None
    frozen: Tensors = field(default_factory=dict)

    def adapt(self, config: TrainConfig) -> TrainConfig:
        """Give the run's settings the network and the learner that this policy has."""
        if self.earlier_config is None:
            return config
        return replace(config, policy=self.earlier_config.policy, learner=self.earlier_config.learner)

    @classmethod
    def from_tensors(cls, stored: Tensors, name: str = "the policy", update: int = 0) -> Learned:
        """Take the policy out of the tensors of a checkpoint."""
        tensors = {key.removeprefix(PARAMETERS): value for key, value in stored.items() if key.startswith(PARAMETERS)}
        # An off-policy learner counts updates before its first gradient step. Format 1 has no counts of such steps.
        counts = [int(value) for key, value in stored.items() if key.endswith(".steps") and not value.shape]
        frozen = {key.removeprefix(FROZEN): value for key, value in stored.items() if key.startswith(FROZEN)}
        return cls(name, update, tensors, stored.get(MOMENTS, NONE), is_trained=any(counts or [update]), frozen=frozen)


def find(run: Path, names: Sequence[str], config: TrainConfig) -> list[Learned]:
    """Read the policies of these names: `mean`, `best`, `members` (each rank's), or a rank's number.

    `auto` is the run's one policy, as `choice.choose` decides. `@1M` is the mean at a step count of --checkpoint-at,
    and `0@1M` is one rank's policy then. Raises ConfigError if there is none.
    """
    members = list_members(run)
    policies: list[Learned] = []
    for name in names:
        if name == AUTO:
            choice = choose(run)
            policies += [replace(one, reason=choice.reason) for one in find(run, [choice.policy], config)]
        elif name == MEAN:
            policies.append(_read_mean(run, members, config))
        elif name == BEST_ONE:
            policies.append(_read_best(run, members, config))
        elif name == MEMBERS:
            policies += [
                _learned(run, f"rank {one.facts.rank}", one, config) for one in _read_each_newest(run, members)
            ]
        elif AT in name:
            policies.append(_read_kept(run, name, config))
        else:
            policies.append(_read_rank(run, name, config))
    return [replace(one, is_trained=True) for one in policies] if config.run.init_from else policies


def refuse_unfit(run: Path, learned: Learned, actions: Actions) -> None:
    """Raise ConfigError if the run's policy, `learned`, is untrained, rejected, or known to be worse than no control.

    The plant's `actions` and its declared input decide which baseline that is. A run whose settings ask for an
    acceptance test needs its verdict too, since a missing one may be a rejection.
    """
    choice = choose(run)
    override = f"or export it all the same with --policy {choice.policy}"
    if not learned.is_trained:
        raise ConfigError.because("RUN", f"{run} has stored only an untrained policy; resume the run, {override}")
    declared = declared_action(run, actions)
    own = [one for one in current_comparisons(run) if choice.is_named(one.policy)]
    comparisons = [one for one in own if is_no_control(one.baseline, actions, declared)]
    # A baseline that sets the actuators to zero counts as no control too.
    for one in (*comparisons, *(one for one in own if is_no_control(one.baseline, actions))):
        if one.outcome in DEFEATS:
            returns = f"{one.policy_return:.4g} against {one.baseline_return:.4g} for baseline {one.baseline}"
            if one.policy_failures:
                returns += f", and {one.policy_failures} failures against {one.baseline_failures}"
            cause = f"eval found its policy worse than no control, {returns}"
            raise ConfigError.because("RUN", f"{run}: {cause}; train for longer, {override}")
    try:
        acceptance = current_acceptance(run)
        is_tested = has_last_test(run, read_run_id(run, "RUN"))
    except (OSError, ValueError) as error:
        cause = f"{run / VERDICT_FILE} cannot be read ({first_line(error)}), so the policy may have been rejected"
        raise ConfigError.because("RUN", f"{cause}; restore that file, {override}") from error
    if acceptance and acceptance.verdict == "rejected":
        raise ConfigError.because("RUN", f"{run}: its policy was {acceptance}; train for longer, {override}")
    if trained_config(run, "RUN").run.tested_share:
        if acceptance is None or not is_tested:
            cause = "its acceptance test has stored no verdict on its policy"
            raise ConfigError.because("RUN", f"{run}: {cause}; resume the run, which ends with that test, {override}")
        if acceptance.verdict == "none":
            cause = f"its policy has no verdict, as {printable(acceptance.reason)}"
            remedy = "resume the run to repeat the test, with more --total-steps if it was too short"
            raise ConfigError.because("RUN", f"{run}: {cause}; {remedy}, {override}")
    if choice.got_worse and not comparisons and (acceptance is None or acceptance.verdict == "none"):
        cause = "its returns fell in training, and no better trained policy is stored"
        check = f"check it with gala-mpi eval --baseline {name_no_control(actions, declared)}"
        raise ConfigError.because("RUN", f"{run}: {cause}; {check}, {override}")


def declared_action(run: Path, actions: Actions) -> tuple[float, ...]:
    """Return where the `actions` of the run's plant rest without a controller; empty if that is not known."""
    try:
        return find_kind(trained_config(run, "RUN").environment).declared_action(actions)
    except ConfigError:
        # A policy can be exported where its task file is missing.
        return ()


def newest_checkpoint(run: Path) -> Checkpoint:
    """Read the newest checkpoint of the first rank that has one. Raises ConfigError if there is none."""
    return next(_read_each_newest(run, list_members(run)))


def _read_rank(run: Path, name: str, config: TrainConfig) -> Learned:
    ranks = ranks_with_checkpoints(run)
    if not name.isdecimal() or int(name) not in ranks:
        raise ConfigError("policy", name, f"{ALLOWED} from 0 to {ranks[-1]}")
    checkpoint = read_newest(run, int(name))
    if checkpoint is None:
        raise ConfigError.because("policy", f"rank {name} has no checkpoint that can be used; choose another rank")
    return _learned(run, f"rank {name}", checkpoint, config)


def _read_kept(run: Path, name: str, config: TrainConfig) -> Learned:
    """Read the policy of a name such as @1M, mean@1M or 0@1M. If the ranks share nothing, @1M is the first rank's."""
    whose, _, count = name.partition(AT)
    steps = integer(count)
    if steps is None or not (whose in ("", MEAN) or whose.isdecimal()):
        raise ConfigError("policy", name, "a step count such as @1M, or 0@1M for one rank")
    if not (files := kept_files(run, steps)):
        kept = " ".join(f"{AT}{one}" for one in kept_steps(run))
        remedy = f"it has {kept}" if kept else "train with --checkpoint-at to keep some"
        raise ConfigError.because("policy", f"{run} has kept no checkpoint of {steps:,} steps; {remedy}")
    if whose.isdecimal():
        if int(whose) not in files:
            cause = f"rank {whose} has kept no checkpoint of {steps:,} steps"
            raise ConfigError.because("policy", f"{cause}; choose from {spans(list(files))}")
        files = {int(whose): files[int(whose)]}
    checkpoints = (one for path in files.values() if (one := read_usable(run, path)) is not None)
    if (first := next(checkpoints, None)) is None:
        raise ConfigError.because("policy", f"no checkpoint of {steps:,} steps can be used; restore its files")
    size = first.facts.size
    are_independent = stored_setting(first.facts.config, "exchange", "exchange") == "none"
    if size == 1 or whose.isdecimal() or (are_independent and not whose):
        learned = _learned(run, f"rank {first.facts.rank}", first, config)
    else:
        learned, ranks = _average(run, itertools.chain([first], checkpoints), config)
        if ranks < size:
            log.warning("only %d of %d ranks have a usable checkpoint of %s steps", ranks, size, f"{steps:,}")
    # The first word tells it from the newest and the best policy, whose stored comparisons choose the run's policy.
    return replace(learned, name=f"step {steps:,} ({learned.name})")


def _read_mean(run: Path, members: list[CheckpointMetadata], config: TrainConfig) -> Learned:
    """Average the ranks' newest policies.

    Ranks whose newest checkpoint is older than others' are left out: their mean may be a poor policy.
    So are those that have stored no update yet. A rank that has merely finished sooner stays in: with slow steps, the
    last rollouts end minutes apart.
    """
    newest_s = max(one.time_s for one in members)
    segment = max(one.segment for one in members)
    together = [
        one for one in members if one.time_s >= newest_s - TOGETHER_S or (one.segment == segment and is_final(run, one))
    ]
    together = [one for one in together if one.update] or together
    # Just after a hand-over some ranks may have only the networks of the algorithm before.
    algorithm = max(together, key=lambda one: one.segment).algorithm
    together = [one for one in together if one.algorithm == algorithm]
    mean, _ = _average(run, _read_each_newest(run, together), config)
    return replace(mean, name=f"rank {members[0].rank}") if len(members) == 1 else mean


def _average(run: Path, checkpoints: Iterable[Checkpoint], config: TrainConfig) -> tuple[Learned, int]:
    """Average the parameters of some checkpoints in float64, and merge their statistics. Also return their number."""
    sums: dict[str, npt.NDArray[np.float64]] = {}
    parts: list[Learned] = []
    # Only one checkpoint is in memory at a time, since there may be hundreds.
    for checkpoint in checkpoints:
        one = _learned(run, f"rank {checkpoint.facts.rank}", checkpoint, config)
        for name, value in one.tensors.items():
            sums[name] = sums.get(name, 0.0) + value.astype(np.float64)
        parts.append(replace(one, tensors={}, frozen={} if parts else one.frozen))
    count = len(parts)
    mean = Learned(
        name=f"{MEAN} of {format_count(count, 'rank')}",
        update=max(one.update for one in parts),
        tensors={name: (total / count).astype(np.float32) for name, total in sums.items()},
        moments=merge(np.array([one.moments for one in parts]), np.full(count, 1 / count)),
        is_trained=any(one.is_trained for one in parts),
        earlier_config=parts[0].earlier_config,
        frozen=parts[0].frozen,
    )
    return mean, count


def _read_best(run: Path, members: list[CheckpointMetadata], config: TrainConfig) -> Learned:
    """Read the policy that had the best mean return in training, over all ranks."""
    for path, _ in list_best(run, members):
        if (checkpoint := read_usable(run, path)) is not None:
            return _learned(run, f"{BEST_ONE} (rank {checkpoint.facts.rank})", checkpoint, config)
    needed = "an evaluation" if evaluates(max(members, key=lambda one: one.segment).config) else "enough episodes"
    reason = f"no rank has finished {needed} to have a best checkpoint; use {MEAN} or the number of a rank"
    raise ConfigError.because("policy", reason)


def _learned(run: Path, name: str, checkpoint: Checkpoint, config: TrainConfig) -> Learned:
    facts = checkpoint.facts
    learned = Learned.from_tensors(checkpoint.tensors, name, facts.update)
    if config.run.hands_over and facts.algorithm != config.learner.algorithm:
        return replace(learned, earlier_config=saved_config(run, "RUN", facts.segment))
    return learned


def _read_each_newest(run: Path, members: Sequence[CheckpointMetadata]) -> Iterator[Checkpoint]:
    """Read the newest checkpoint of each of these ranks. Raises ConfigError if there is none."""
    usable = 0
    for rank in (one.rank for one in members):
        if (checkpoint := read_newest(run, rank)) is None:
            log.warning("rank %d has no checkpoint that can be used: it is left out", rank)
            continue
        usable += 1
        yield checkpoint
    if not usable:
        raise none_usable(run)
