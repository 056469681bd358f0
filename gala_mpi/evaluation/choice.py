"""Chooses the one policy of a run, which `eval`, `export`, `load_policy`, `--init-from` and the report all use.

There are two candidates: the newest policy, which is the mean of all ranks, and the best checkpoint. The strongest
evidence that the run has decides:

1. `eval` has run both on the same episodes: fewer failures win, and then the higher return.
2. The run has ended in order, and has stored whether its returns fell: after a fall the best checkpoint wins.
3. Otherwise the best checkpoint wins if its rank's episodes were clearly better then than they are now.

This module reads only the headers of checkpoints, and imports no torch.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from gala_mpi.episode_means import ENOUGH_EPISODES
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.stored_policies import list_best, list_members
from gala_mpi.formats import NewerFormatError
from gala_mpi.runs.checkpoint import Facts
from gala_mpi.runs.comparisons import Comparison, checkpoints_mark, read_comparisons
from gala_mpi.runs.fall import FALL_FILE, Ending, read_ending
from gala_mpi.runs.run_folder import run_id_of
from gala_mpi.runs.trend import LEAST_EPISODES, Sample, Trend, trend

MEAN = "mean"
BEST_ONE = "best"


@dataclass(frozen=True)
class Choice:
    """The policy of a run.

    Attributes:
        policy: What --policy would be given for it: `mean`, `best`, or the number of a rank.
        reason: Why it is not the newest policy, as a clause; empty if it is.
        got_worse: Whether the returns fell, and no trained policy from before the fall is stored.
    """

    policy: str
    reason: str = ""
    got_worse: bool = False

    @property
    def is_best(self) -> bool:
        """Whether it is the best checkpoint."""
        return self.policy == BEST_ONE

    def is_named(self, name: str) -> bool:
        """Whether a policy that has this `name` in `eval`'s tables is the chosen one."""
        return name == f"rank {self.policy}" or name.split()[0] == self.policy


def choose(run: Path) -> Choice:
    """Choose between the run's newest and its best policy. Raises ConfigError if it has no checkpoint."""
    members = list_members(run)
    exchange = max(members, key=lambda one: one.segment).config.get("exchange", {})
    are_independent = exchange.get("exchange") == "none"
    # Ranks that share nothing have no mean.
    newest = Choice(str(members[0].rank) if are_independent or len(members) == 1 else MEAN)
    best = next((facts for _, facts in list_best(run, members)), None)
    if best and are_independent:
        return Choice(BEST_ONE, "the ranks have learned apart")

    if best and (evaluated := _choose_by_evaluation(run, newest)):
        return evaluated
    if ending := _current_ending(run, members[0]):
        has_fallen = ending.has_fallen
        is_better = best is not None and best.best_return > ending.last_return
    else:
        has_fallen = is_better = best is not None and _has_fallen_since(best, members)
    if has_fallen and is_better and best is not None and best.update:
        return Choice(BEST_ONE, f"the returns fell after its {best.total_steps:,} steps")
    return Choice(newest.policy, got_worse=has_fallen)


def current_comparisons(run: Path) -> list[Comparison]:
    """List what `eval` has stored of greedy policies in the run's own environment, since the run last trained."""
    mark = checkpoints_mark(run)
    try:
        stored = read_comparisons(run, run_id_of(run, "RUN"))
    except (OSError, ValueError):
        return []
    return [one for one in stored if one.greedy and not one.changes and one.checkpoints == mark]


def _choose_by_evaluation(run: Path, newest: Choice) -> Choice | None:
    """Choose by the most episodes that both candidates have run, if there are any."""
    best = Choice(BEST_ONE, "eval found it better than the newest policy")
    merits: dict[tuple[int, int], dict[Choice, tuple[int, float]]] = defaultdict(dict)
    for one in current_comparisons(run):
        for candidate in (newest, best):
            if candidate.is_named(one.policy):
                merits[one.episodes, one.seed][candidate] = -one.policy_failures, one.policy_return
    paired = [episodes for episodes, both in merits.items() if len(both) == 2]
    if not paired:
        return None
    both = merits[max(paired)]
    return best if both[best] > both[newest] else newest


def _current_ending(run: Path, first: Facts) -> Ending | None:
    """Read the run's ending, unless it has trained on since. Checkpoints stand in for a damaged file."""
    try:
        ending = read_ending(run, first.run_id)
    except NewerFormatError as error:
        raise ConfigError.because("RUN", f"{run / FALL_FILE}: {error}") from error
    except (OSError, ValueError):
        return None
    return ending if ending and ending.update == first.update else None


def _has_fallen_since(best: Facts, members: list[Facts]) -> bool:
    """Compare a rank with itself, since another may have other operating conditions."""
    before = _last_returns(best)
    now = next((_last_returns(one) for one in members if one.rank == best.rank), [])
    if min(len(before), len(now)) < LEAST_EPISODES:
        return False
    return trend(Sample.from_returns(before), Sample.from_returns(now)) is Trend.FALLING


def _last_returns(facts: Facts) -> list[float]:
    """Take an equal share of the last ENOUGH_EPISODES from each simulator."""
    by_simulator: dict[float, list[float]] = defaultdict(list)
    for simulator, episode_return in facts.recent:
        by_simulator[simulator].append(episode_return)
    share = math.ceil(ENOUGH_EPISODES / max(len(by_simulator), 1))
    return [one for returns in by_simulator.values() for one in returns[-share:]]
