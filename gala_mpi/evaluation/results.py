"""What an evaluation found. Local."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from gala_mpi.envs.kinds.registry import kind_of
from gala_mpi.episode_means import info_means
from gala_mpi.evaluation.actuation import Actuator, actuators_of
from gala_mpi.evaluation.episodes import PlayedEpisode, cap_failures, shortfalls
from gala_mpi.evaluation.estimates import Estimate, difference, estimate
from gala_mpi.evaluation.evaluator import CaseResult
from gala_mpi.evaluation.protocol import Job
from gala_mpi.runs.comparisons import outcome
from gala_mpi.units import count_of


@dataclass(frozen=True)
class Evaluation:
    """The episodes of one policy or baseline.

    Attributes:
        policy: Which of the run's policies played, such as "mean of 4 ranks"; or "baseline zero".
        update: The latest update in it; None for a baseline.
        episodes: In the order of their seeds, each with `episode_return`, `length`, `values` (of the logged info
            keys), `cut` (whether `max_episode_steps` ended it), `failed` and `crashes`.
        estimates: The "mean", "median" and "interquartile_mean" of the returns, each with `value` and the 95 %
            confidence interval from `low` to `high` (None for one episode). Episodes that repeat each other
            exactly count once for an interval.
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
    def failures(self) -> int:
        """The episodes in which the plant failed, or the simulator crashed twice with the same seed."""
        return sum(episode.failed for episode in self.episodes)

    @property
    def crashes(self) -> int:
        """How often a simulator crashed in an episode, and was restarted."""
        return sum(episode.crashes for episode in self.episodes)

    @property
    def outcomes(self) -> dict[str, str]:
        """By the baselines' names: "better", "worse", "fails more often", "equal" or "undecided"."""
        return {
            name: outcome(gain.low, gain.high, self.failures - self.baselines[name].failures)
            for name, gain in self.differences.items()
        }

    @property
    def distinct_episodes(self) -> int:
        """The number of episodes that differ from each other in some observation, action or reward."""
        return count_distinct(self.episodes)

    @property
    def deterministic(self) -> bool:
        """Whether there are several episodes, and all had the same observations, actions and rewards."""
        return len(self.episodes) > 1 and self.distinct_episodes == 1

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


def count_distinct(*by_controller: Sequence[PlayedEpisode]) -> int:
    """Count the seeds, but only once those on which every controller had exactly the same episode.

    Only whole episodes can tell: a simulator may hide its start, or be random after it.
    """
    contents = ([(episode.digest, episode.episode_return) for episode in episodes] for episodes in by_controller)
    return len(set(zip(*contents, strict=True)))


def summarise(job: Job, parts: Sequence[CaseResult]) -> list[Evaluation]:
    """Return the evaluations of the job's `players`, from the `parts` of one case that the ranks have played.

    Each policy is compared with all baselines. Without a policy, the first baseline is compared with the others.
    """
    names = job.options.baseline
    updates = [*(one.update for one in job.policies), *(None for _ in names)]
    everyones = [one for part in parts for own in part.episodes.values() for one in own]
    results = []
    for number, (name, update) in enumerate(zip(job.players, updates, strict=True)):
        episodes = sorted((one for part in parts for one in part.episodes.get(number, ())), key=lambda one: one.number)
        episodes = cap_failures(episodes, everyones, job.config.environment)
        estimates = estimate([one.episode_return for one in episodes], job.options.seed, count_distinct(episodes))
        results.append(Evaluation(name, update, episodes, estimates))
    compared = len(job.policies) or 1
    baselines = dict(zip(names if job.policies else names[1:], results[compared:], strict=True))
    for number, one in enumerate(results[:compared]):
        differences = {
            name: difference(one.returns, other.returns, count_distinct(one.episodes, other.episodes))
            for name, other in baselines.items()
        }
        results[number] = replace(one, baselines=baselines, differences=differences)
    return results


def _unequal_starts(one: Evaluation) -> Iterator[str]:
    """Name each baseline whose episodes began otherwise, although they had the same seeds."""
    for other in one.baselines.values():
        pairs = zip(one.episodes, other.episodes, strict=True)
        # After a crash, another episode may stand in for that of the seed.
        if any(own.start != theirs.start and not (own.crashes or theirs.crashes) for own, theirs in pairs):
            cause = "began differently with the same seeds, so their difference may be that of the starts"
            yield f"{one.policy} and {other.policy} {cause}; make the simulator use the seed of reset"


def plant_failures(one: Evaluation) -> Iterator[str]:
    """A warning, if the plant has failed in some of the episodes."""
    if one.failures:
        yield f"{one.policy}: the plant failed in {one.failures:,} of {count_of(len(one.episodes), 'episode')}"


def caveats(job: Job, one: Evaluation) -> Iterator[str]:
    """What makes the result say less than it seems to."""
    kind = kind_of(job.config.environment)
    # A simulator may use its seed though its first observations do not show that.
    if not kind.resets_exactly:
        yield from _unequal_starts(one)
    if any(learned.name == one.policy and not learned.is_trained for learned in job.policies):
        yield f"{one.policy}: the checkpoint is from before any learning, so this policy is untrained"
    yield from plant_failures(one)
    unasked = kind.default_settings().get("log_info", ())
    for key in job.config.environment.log_info:
        if key not in one.info and key not in unasked:
            yield f"--log-info: no episode of {one.policy} gave a number as info[{key!r}]; check the key"
    for subject, text in shortfalls(one.episodes):
        if subject != "--max-episode-steps" or job.options.max_episode_steps is None:
            yield f"{one.policy}: {text}"
