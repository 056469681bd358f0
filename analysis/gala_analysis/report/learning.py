"""The report's verdict on whether a run has learned. The constants are its rules, which the page states."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from gala_analysis import learning_curves
from gala_analysis.report.findings import Findings
from gala_analysis.report.wording import BEGINS_LATE, TOO_EARLY, Verdict, clock_time
from gala_mpi.episode_means import ENOUGH_EPISODES, WINDOW
from gala_mpi.runs.reader import RunError
from gala_mpi.runs.trend import Sample, Trend, standard_deviation, trend
from gala_mpi.units import format_count, rounded

# With fewer updates, and over half of its budget left, a run that shows no gain may still learn.
FEWEST_UPDATES = 25
# A difference of returns is large from this many standard deviations of single episodes on.
LARGE = 1.0
# Of what was gained at best: who keeps less has lost it again.
KEPT = 0.7
NOT_LEARNED = "It has not learned"


def learned(findings: Findings) -> Verdict:
    """Judge whether the run has learned, and say which policy it gives if that is not its newest."""
    verdict = _by_returns(findings)
    if findings.choice and findings.choice.is_best:
        return replace(
            verdict, more=f"{verdict.more} The run's policy is its best checkpoint, since {findings.choice.reason}."
        )
    return verdict


def _by_returns(findings: Findings) -> Verdict:
    """Judge whether the return improved, and whether its mean reached the environment's reward threshold."""
    verdict = _improved(findings)
    curve = findings.curve
    threshold = findings.threshold
    if verdict.head == TOO_EARLY:
        verdict = _by_fewer_episodes(findings, verdict)
    if verdict.head == TOO_EARLY:
        verdict = _by_rewards(findings, verdict)
    if (scores := findings.metrics.get(("evaluations", "mean_return"))) is not None:
        # The mean of training lags behind the policy.
        last = rounded(scores["value"].iat[-1])
        kind = findings.evaluated_actions.split()[-1]
        verdict = replace(verdict, more=f"{verdict.more} The last evaluation gave {last}, with {kind} actions.")
    if threshold is None or (full := curve[curve["decisive"]]).empty:
        return verdict
    end = full["mean_return"].iloc[-1]
    above = full[full["mean_return"] >= threshold]
    if above.empty:
        best = full.loc[full["mean_return"].idxmax()]
        episodes = format_count(best["episodes_in_window"], "episode")
        how = f"not reached: the best mean of {episodes} is {best['mean_return']:,g}"
    else:
        first = above.iloc[0]
        episodes = format_count(first["episodes_in_window"], "episode")
        how = f"reached after {format_count(first['agent_steps'], 'step')} (mean of {episodes})"
        how += "" if end >= threshold else ", but the final mean is below it"
    if end >= threshold and verdict.head in (NOT_LEARNED, TOO_EARLY):
        verdict = Verdict("good", "It meets the reward threshold", verdict.more)
    tone = "look" if verdict.tone == "good" and end < threshold else verdict.tone
    return Verdict(tone, verdict.head, f"{verdict.more} The reward threshold of {threshold:,g} was {how}.")


def _by_fewer_episodes(findings: Findings, early: Verdict) -> Verdict:
    """Judge by a mean of fewer episodes, since the final mean of a short run still holds its first ones."""
    if not 2 * ENOUGH_EPISODES <= len(findings.curve) < 2 * WINDOW:
        return early
    curve = learning_curves.curve(findings.run, ENOUGH_EPISODES)
    verdict = _improved(replace(findings, curve=curve))
    last = curve["episodes_in_window"].iat[-1]
    if verdict.head in (TOO_EARLY, NOT_LEARNED):
        return early
    episodes = format_count(last, "episode")
    return replace(verdict, more=f"{verdict.more} In so short a run, the final mean here covers {episodes}.")


def _by_rewards(findings: Findings, early: Verdict) -> Verdict:
    """Judge a run without enough episodes by whether its reward per step has moved by more than it varies."""
    rewards = findings.metrics.get(("scalars", "reward_per_step"))
    if rewards is None or len(rewards) < 4:
        return early
    first, *_, last = np.array_split(rewards["value"].to_numpy(), min(len(rewards) // 2, 4))
    more = f"{early.more} The reward per step went from {first.mean():.4g} to {last.mean():.4g}."
    if abs(gained := last.mean() - first.mean()) <= LARGE * (first.std(ddof=1) + last.std(ddof=1)):
        return replace(early, more=more)
    caveat = "It may also change in the course of an episode; gala-mpi eval runs whole ones."
    return Verdict("look", f"Rewards are {'rising' if gained > 0 else 'falling'}", f"{more} {caveat}")


def _improved(findings: Findings) -> Verdict:
    """Judge whether the last episodes are better than the first."""
    curve = findings.curve
    if findings.begins_late and len(curve):
        return Verdict(
            "unknown", BEGINS_LATE, f"The mean return is {rounded(curve['mean_return'].iloc[-1])} at the end."
        )
    returns = curve["episode_return"].to_numpy(float)
    if len(returns) < ENOUGH_EPISODES:
        return Verdict("unknown", TOO_EARLY, f"Episodes so far: {len(returns)} of {ENOUGH_EPISODES} for a trend.")
    if (full := curve[curve["decisive"]]).empty:
        return Verdict("unknown", TOO_EARLY, "Some simulators have finished too few episodes for a fair mean.")
    closing = full.iloc[-1]
    fair = curve[~curve["provisional"]]
    fewest = min(np.clip(len(returns) // 20, 10, WINDOW), closing["episodes_in_window"])
    opening = fair[fair["episodes_in_window"] >= fewest].iloc[0]
    begin = opening["mean_return"]
    end = closing["mean_return"]
    # Of a long run the curve has but some of the episodes; but the means are of all.
    first = returns[: max(curve.index.get_loc(opening.name) + 1, int(fewest))]
    last = returns[-min(WINDOW, len(returns) // 2) :]
    before = Sample(int(opening["episodes_in_window"]), begin, standard_deviation(first))
    after = Sample(int(closing["episodes_in_window"]), end, standard_deviation(last))
    # A longer run has had more chances of a lucky peak.
    looks = max(len(returns) // ENOUGH_EPISODES, 1)
    spread = math.hypot(before.deviation, after.deviation) / math.sqrt(2)
    gained = end - begin
    peak = full.loc[full["mean_return"].idxmax()]
    best = float(peak["mean_return"])
    way = f"The mean return went from {rounded(begin)} to {rounded(end)}"
    at_best = replace(after, mean=best)
    has_peaked = trend(before, at_best, looks=looks) is Trend.RISING and best - begin > LARGE * spread
    if has_peaked and gained < KEPT * (best - begin):
        return Verdict(
            "bad",
            "It learned, then regressed",
            f"The mean return rose from {rounded(begin)} to {rounded(best)} at {clock_time(peak['time_s'])}, and is "
            f"{rounded(end)} at the end.",
        )
    if trend(before, after, looks=looks) is Trend.FLAT:
        # The final mean may still hold the first episodes.
        early = _has_just_begun(findings) or len(returns) - closing["episodes_in_window"] < len(first)
        return Verdict(*(("unknown", TOO_EARLY) if early else ("bad", NOT_LEARNED)), f"{way}, which is within noise.")
    if gained < 0:
        return Verdict("bad", "It got worse", f"{way}.")
    if gained < LARGE * spread:
        return Verdict("look", "It has begun to learn", f"{way}, less than one standard deviation of the returns.")
    still = f" The best was {rounded(best)}." if trend(at_best, after, looks=looks) is Trend.FALLING else ""
    later = full[(full["mean_return"] - begin >= KEPT * gained).cummax()]
    if len(later) and (low := float(later["mean_return"].min())) - begin < gained / 2:
        low_s = float(later["time_s"][later["mean_return"].idxmin()])
        still += f" Meanwhile it fell back to {rounded(low)}, at {clock_time(low_s)}."
    return Verdict("good", "It learned", f"{way}.{still}")


def _has_just_begun(findings: Findings) -> bool:
    last = findings.curve.iloc[-1]
    try:
        return bool(2 * last["agent_steps"] < findings.run.number("total_steps") and last["updates"] < FEWEST_UPDATES)
    except RunError:
        return False
