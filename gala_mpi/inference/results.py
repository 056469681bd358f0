"""What an evaluation found. Local."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.episode_means import info_means
from gala_mpi.inference.actuation import Actuator, actuators_of
from gala_mpi.inference.episodes import PlayedEpisode, shortfalls
from gala_mpi.inference.estimates import Estimate, difference, estimate
from gala_mpi.inference.protocol import Job
from gala_mpi.units import count_of


@dataclass(frozen=True)
class Evaluation:
    """The episodes of one policy or baseline.

    Attributes:
        policy: Which of the run's policies played, such as "mean of 4 ranks"; or "baseline zero".
        update: The latest update in it; None for a baseline.
        episodes: In the order of their seeds, each with `episode_return`, `length`, `values` (of the logged info
            keys) and `cut` (whether `max_episode_steps` ended it).
        estimates: The "mean", "median" and "interquartile_mean" of the returns, each with `value` and the 95 %
            confidence interval from `low` to `high` (None for one episode).
        baselines: The evaluation of each baseline that it is compared with, by name. They played the same seeds.
        differences: By the same names, this mean return minus the baseline's, with its 95 % confidence interval.
    """

    policy: str
    update: int | None
    episodes: list[PlayedEpisode] = field(repr=False)
    estimates: dict[str, Estimate]
    baselines: dict[str, Evaluation] = field(default_factory=dict, repr=False)
    differences: dict[str, Estimate] = field(default_factory=dict)

    @property
    def returns(self) -> list[float]:
        """The unclipped return of each episode."""
        return [episode.episode_return for episode in self.episodes]

    @property
    def mean_return(self) -> float:
        """The mean of `returns`."""
        return self.estimates["mean"].value

    @property
    def deterministic(self) -> bool:
        """Whether there are several episodes, and all had the same observations, actions and rewards."""
        outcomes = {(episode.course, episode.episode_return) for episode in self.episodes}
        return len(self.episodes) > 1 and len(outcomes) == 1

    @property
    def actuators(self) -> list[Actuator]:
        """Of each continuous action: its `name`, `travel` in an episode, `largest_change` and share `at_bound`."""
        return actuators_of([episode.actuation for episode in self.episodes if episode.actuation])

    @property
    def info(self) -> dict[str, float]:
        """The mean of each `log_info` key over the episodes that gave it, and the share of all with `is_success`."""
        return {key: mean.value for key, mean in info_means([episode.values for episode in self.episodes]).items()}

    @property
    def info_episodes(self) -> dict[str, int]:
        """The number of episodes that gave each key of `info`."""
        return {key: mean.episodes for key, mean in info_means([episode.values for episode in self.episodes]).items()}


def summarise(job: Job, by_player: Sequence[Iterable[PlayedEpisode]]) -> list[Evaluation]:
    """The evaluations of the job's `players`, from the episodes of each in any order.

    Each policy is compared with all baselines. Without a policy, the first baseline is compared with the others.
    """
    found, names = [], job.options.baseline
    updates = [*(one.update for one in job.policies), *(None for _ in names)]
    for name, update, own in zip(job.players, updates, by_player, strict=True):
        episodes = sorted(own, key=lambda episode: episode.number)
        estimates = estimate([episode.episode_return for episode in episodes], job.options.seed)
        found.append(Evaluation(name, update, episodes, estimates))
    compared = len(job.policies) or 1
    baselines = dict(zip(names if job.policies else names[1:], found[compared:], strict=True))
    for number, one in enumerate(found[:compared]):
        differences = {name: difference(one.returns, other.returns) for name, other in baselines.items()}
        found[number] = replace(one, baselines=baselines, differences=differences)
    return found


def _ignored_seeds(one: Evaluation, ranks: int) -> Iterator[str]:
    """Signs that the start of an episode depends on the instance that plays it, and not on its seed."""
    starts, remedy = [episode.start for episode in one.episodes], "make the simulator use the seed of reset"
    for other in one.baselines.values():
        if starts != [episode.start for episode in other.episodes]:
            fault = "began differently with the same seeds, so their difference may be that of the starts"
            yield f"{one.policy} and {other.policy} {fault}; {remedy}"
    if ranks > 1 and 2 * (distinct := len(set(starts))) <= len(starts):
        fault = f"only {distinct:,} of {len(starts):,} first observations differ"
        yield f"{one.policy}: {fault}; if more should, the ranks repeat each other: {remedy}"


def plant_failures(job: Job, one: Evaluation) -> Iterator[str]:
    """A warning, if the plant has failed in some of the episodes."""
    kind = kind_of(job.config.environment)
    if failed := sum(kind.has_failed(episode.values) for episode in one.episodes):
        share = f"{failed:,} of {count_of(len(one.episodes), 'episode')}"
        yield f"{one.policy}: the plant failed in {share}; a failure ends an episode with failure_reward"


def caveats(job: Job, one: Evaluation, ranks: int = 1) -> Iterator[str]:
    """What makes the result, which so many `ranks` have played, say less than it seems to."""
    kind = kind_of(job.config.environment)
    # A simulator may use its seed though its first observations do not show that.
    if not kind.resets_exactly:
        yield from _ignored_seeds(one, ranks)
    if one.update == 0 and job.config.run.init_from is None:
        yield f"{one.policy}: the checkpoint is of update 0, so this policy is untrained"
    yield from plant_failures(job, one)
    unasked = kind.default_settings().get("log_info", ())
    for key in job.config.environment.log_info:
        if key not in one.info and key not in unasked:
            yield f"--log-info: no episode of {one.policy} gave a number as info[{key!r}]; check the key"
    for subject, text in shortfalls(one.episodes):
        if subject != "--max-episode-steps" or job.options.max_episode_steps is None:
            yield f"{one.policy}: {text}"
    distinct = len({episode.trace for episode in one.episodes})
    if job.options.greedy and one.update is not None and distinct < len(one.episodes):
        other_remedy = f", or {kind.variety_hint}" if kind.variety_hint else ""
        remedy = "the simulator is deterministic, so let reset vary it" if one.deterministic else "leave out --greedy"
        yield (
            f"{one.policy}: episodes repeat: only {distinct:,} of {len(one.episodes):,} differ in actions or rewards, "
            f"so the intervals cover few situations; {remedy}{other_remedy}"
        )
