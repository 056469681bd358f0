"""What the report says of a run in words: one verdict for each question, by rules that the page states.

The constants are those rules. Each is tried on runs whose answer is known.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd

from gala_analysis import learning_curves
from gala_analysis.command_line import rounded
from gala_analysis.report.findings import WINDOW, Findings
from gala_analysis.throughput import OWN, PARTS, profiled, speed, stragglers, where
from gala_mpi.episode_means import ENOUGH_EPISODES
from gala_mpi.storage.reader import RunError
from gala_mpi.units import legible

# With fewer updates, and over half of its budget left, a run that shows no gain may still learn.
FEWEST_UPDATES = 25
# By so many of its own standard errors a difference of returns is none of chance, and by so many standard deviations of
# single episodes it is large.
SURE, LARGE = 4.0, 1.0
# Of what was gained at best: who keeps less has lost it again.
KEPT = 0.7
# Speed has dropped where it is below this share of the usual one.
DROPPED = 0.8
# Intervals whose median is taken; shorter drops are none.
SMOOTHED = 5
# A drop, or a run, that is shorter says nothing of speed: start-up and other programs cause as much.
SHORTEST_S = 10.0
# Of a rank, for a speed to be held and then lost.
FEWEST_RECORDS = 3
# A speed is the usual one once it was held for so many intervals, or for so long in a run of hours.
HELD, HELD_S = 10, 600
# Of the way that ranks went, so much may be their own. Ranks that learn alone have half of it and more.
APART = 0.25
# In units of the median rank's distance to the mean.
FAR = 3.0
NAMED = 5
TOO_EARLY, NOT_LEARNED = "Too early to tell", "It has not learned"
BEGINS_LATE = "The files of the first start are missing"


@dataclass(frozen=True)
class Verdict:
    """An answer: `tone` is good, look (at it), bad or unknown; `head` says it in some words, `more` why."""

    tone: str
    head: str
    more: str = ""


def learned(found: Findings) -> Verdict:
    """Whether the return improved, and whether its mean reached the environment's reward threshold."""
    verdict, curve, threshold = _improved(found), found.curve, found.threshold
    if verdict.head == TOO_EARLY:
        verdict = _by_fewer_episodes(found, verdict)
    if verdict.head == TOO_EARLY:
        verdict = _by_rewards(found, verdict)
    if (scores := found.metrics.get(("evaluations", "mean_return"))) is not None:
        # The mean of training lags behind the policy.
        last, kind = rounded(scores["value"].iat[-1]), found.evaluated_actions.split()[-1]
        verdict = replace(verdict, more=f"{verdict.more} The last evaluation gave {last}, with {kind} actions.")
    if threshold is None or (full := curve[curve["decisive"]]).empty:
        return verdict
    end, above = full["mean_return"].iloc[-1], full[full["mean_return"] >= threshold]
    if above.empty:
        best = full.loc[full["mean_return"].idxmax()]
        how = f"not reached: the best mean of {best['episodes_in_window']:.0f} episodes is {best['mean_return']:,g}"
    else:
        first = above.iloc[0]
        how = f"reached after {first['agent_steps']:,.0f} steps (mean of {first['episodes_in_window']:.0f} episodes)"
        how += "" if end >= threshold else ", but the final mean is below it"
    if end >= threshold and verdict.head in (NOT_LEARNED, TOO_EARLY):
        verdict = Verdict("good", "It meets the reward threshold", verdict.more)
    tone = "look" if verdict.tone == "good" and end < threshold else verdict.tone
    return Verdict(tone, verdict.head, f"{verdict.more} The reward threshold of {threshold:,g} was {how}.")


def _by_fewer_episodes(found: Findings, early: Verdict) -> Verdict:
    """The final mean of a short run still holds its first episodes: whether a mean of fewer has moved."""
    if not 2 * ENOUGH_EPISODES <= len(found.curve) < 2 * WINDOW:
        return early
    curve = learning_curves.curve(found.run, ENOUGH_EPISODES)
    verdict, last = _improved(replace(found, curve=curve)), curve["episodes_in_window"].iat[-1]
    if verdict.head in (TOO_EARLY, NOT_LEARNED):
        return early
    return replace(verdict, more=f"{verdict.more} In so short a run, the final mean here covers {last} episodes.")


def _by_rewards(found: Findings, early: Verdict) -> Verdict:
    """Without enough episodes: whether the reward per step has moved by more than it varies, if the run records it."""
    rewards = found.metrics.get(("scalars", "reward_per_step"))
    if rewards is None or len(rewards) < 4:
        return early
    first, *_, last = np.array_split(rewards["value"].to_numpy(), min(len(rewards) // 2, 4))
    more = f"{early.more} The reward per step went from {first.mean():.4g} to {last.mean():.4g}."
    if abs(gained := last.mean() - first.mean()) <= LARGE * (first.std(ddof=1) + last.std(ddof=1)):
        return replace(early, more=more)
    caveat = "It may also change in the course of an episode; gala-mpi eval plays whole ones."
    return Verdict("look", f"Rewards are {'rising' if gained > 0 else 'falling'}", f"{more} {caveat}")


def _improved(found: Findings) -> Verdict:
    """Whether the last episodes are better than the first."""
    curve = found.curve
    if found.begins_late and len(curve):
        return Verdict(
            "unknown", BEGINS_LATE, f"The mean return is {rounded(curve['mean_return'].iloc[-1])} at the end."
        )
    returns = curve["episode_return"].to_numpy(float)
    if len(returns) < ENOUGH_EPISODES:
        return Verdict("unknown", TOO_EARLY, f"Episodes so far: {len(returns)} of {ENOUGH_EPISODES} needed.")
    if (full := curve[curve["decisive"]]).empty:
        return Verdict("unknown", TOO_EARLY, "Some simulators have finished too few episodes for a fair mean.")
    closing, fair = full.iloc[-1], curve[~curve["provisional"]]
    fewest = min(np.clip(len(returns) // 20, 10, WINDOW), closing["episodes_in_window"])
    opening = fair[fair["episodes_in_window"] >= fewest].iloc[0]
    begin, end = opening["mean_return"], closing["mean_return"]
    # Of a long run the curve has but some of the episodes; but the means are of all.
    first = returns[: max(curve.index.get_loc(opening.name) + 1, int(fewest))]
    last = returns[-min(WINDOW, len(returns) // 2) :]
    variances = np.array([first.var(ddof=1), last.var(ddof=1)])
    error = np.sqrt(variances[0] / opening["episodes_in_window"] + variances[1] / closing["episodes_in_window"])
    spread, gained = np.sqrt(variances.mean()), end - begin
    peak = full.loc[full["mean_return"].idxmax()]
    best = float(peak["mean_return"])
    way = f"The mean return went from {rounded(begin)} to {rounded(end)}"
    if best - begin > max(SURE * error, LARGE * spread) and gained < KEPT * (best - begin):
        return Verdict(
            "bad",
            "It learned, then regressed",
            f"The mean return rose from {rounded(begin)} to {rounded(best)} at {clock_time(peak['time_s'])}, and is "
            f"{rounded(end)} at the end.",
        )
    if abs(gained) <= SURE * error:
        # The final mean may still hold the first episodes.
        early = _has_just_begun(found) or len(returns) - closing["episodes_in_window"] < len(first)
        return Verdict(*(("unknown", TOO_EARLY) if early else ("bad", NOT_LEARNED)), f"{way}, which is within noise.")
    if gained < 0:
        return Verdict("bad", "It got worse", f"{way}.")
    if gained < LARGE * spread:
        return Verdict("look", "It has begun to learn", f"{way}, less than one standard deviation of the returns.")
    still = "" if end > best - SURE * error else f" The best was {rounded(best)}."
    after = full[(full["mean_return"] - begin >= KEPT * gained).cummax()]
    if len(after) and (low := float(after["mean_return"].min())) - begin < gained / 2:
        low_s = float(after["time_s"][after["mean_return"].idxmin()])
        still += f" Meanwhile it fell back to {rounded(low)}, at {clock_time(low_s)}."
    return Verdict("good", "It learned", f"{way}.{still}")


def _has_just_begun(found: Findings) -> bool:
    last = found.curve.iloc[-1]
    try:
        return 2 * last["agent_steps"] < found.run.number("total_steps") and last["updates"] < FEWEST_UPDATES
    except RunError:
        return False


def slow(found: Findings) -> Verdict:
    """Whether one rank is slower than the others."""
    if found.speed.empty:
        return Verdict("unknown", TOO_EARLY, "No update has been recorded yet.")
    if found.speed["rank"].nunique() < 2:
        return Verdict("good", "The run has a single rank")
    if profiled(found.speed)["rank"].nunique() < 2:
        return Verdict("unknown", "Too few records to compare ranks", "That takes a finished update of two ranks.")
    if found.last_s < SHORTEST_S:
        return Verdict("unknown", "Too short a run to compare ranks", f"That takes {lasting(SHORTEST_S)}.")
    ranks = stragglers(found.speed)
    if not ranks:
        return Verdict("good", "No rank is slow", "Over the whole run, an update takes about the same time on all.")
    held = {"allreduce": " All others wait for it." if len(ranks) == 1 else " All others wait for them."}
    rank, why = next(iter(ranks.items()))
    more = f"{why[0].upper()}{why[1:]}." if len(ranks) == 1 else f"Rank {rank}: {why}."
    return Verdict(
        "look", f"{listed(ranks)} {'is' if len(ranks) == 1 else 'are'} slow", more + held.get(exchange(found), "")
    )


def dropped(found: Findings) -> Verdict:
    """When the speed of all ranks together fell, and what changed then."""
    if found.speed.empty:
        return Verdict("unknown", TOO_EARLY, "No update has been recorded yet.")
    whole, mean = _before_the_ends(found), speed(found.speed)
    overall = f"All ranks together made {legible(mean)} steps/s."
    # Intervals between two records of a rank: nothing is known of changes within them.
    apart = found.alive["usual_s"].median() / (found.speed["end_s"] - found.speed["begin_s"]).iat[0]
    if len(whole) < 10 or not len(whole) >= FEWEST_RECORDS * apart:
        return Verdict("unknown", "Too few records to show changes in throughput", overall)
    if found.last_s < 3 * SHORTEST_S:
        return Verdict("unknown", "Too short a run to show changes in throughput", overall)
    # A median of some intervals, which a checkpoint alone cannot lower.
    smooth = whole["steps_per_s"].rolling(SMOOTHED, center=True, min_periods=3).median()
    # What it had held before for a while, at best.
    for_long = int(np.clip(HELD_S / whole["begin_s"].diff().median(), 3, HELD))
    held = smooth.rolling(for_long).median().cummax().shift()
    low = smooth < DROPPED * held
    spell = (low != low.shift()).cumsum()
    spells = [rows.index for _, rows in smooth[low].groupby(spell[low]) if len(rows) >= max(SMOOTHED, 2 * apart)]
    spells = [rows for rows in spells if np.ptp(whole["begin_s"][rows]) >= SHORTEST_S]
    if not spells:
        return Verdict("good", "Throughput was steady", overall)
    worst = max(spells, key=lambda rows: float((held - smooth)[rows].sum()))
    begin, end = worst[0], worst[-1]
    begin_s, lasting = float(whole["begin_s"][begin]), end >= len(smooth) - 2
    level = float(smooth[worst].median())
    since, until = clock_time(begin_s), clock_time(whole["begin_s"][end])
    when = f"at {since}" if lasting or since == until else f"from {since} to {until}"
    begins = [clock_time(whole["begin_s"][rows[0]]) for rows in spells if rows is not worst]
    others = (
        f" It also dropped at {', '.join(begins[:NAMED])}{' and later' if begins[NAMED:] else ''}." if begins else ""
    )
    return Verdict(
        "look",
        f"Throughput dropped {when}",
        f"From {rounded(held[begin])} steps/s to {rounded(level)}. {_why(found, whole, begin, end)}{others}",
    )


def _before_the_ends(found: Findings) -> pd.DataFrame:
    """`Findings.whole` without the end of each segment, in which healthy ranks finish one after another."""
    whole, events = found.whole, found.events
    begins_s = [one.resumed["time_s"] if one.resumed else 0.0 for one in found.run.segments]
    for segment, begin_s, end_s in zip(found.run.segments, begins_s, [*begins_s[1:], np.inf], strict=True):
        faults = events[events["kind"].isin(["silent", "diverged"]) & events["begin_s"].between(begin_s, end_s)]
        healthy = found.alive[(found.alive["segment"] == segment.number) & ~found.alive["rank"].isin(faults["rank"])]
        whole = whole[~whole["begin_s"].between(healthy["to"].min(), end_s, inclusive="left")]
    return whole.reset_index(drop=True)


def _why(found: Findings, whole: pd.DataFrame, begin: int, end: int) -> str:
    """What changed between the intervals before `begin` and those until `end`."""
    begins = whole["begin_s"]
    first, second = (
        found.speed[found.speed["begin_s"].isin(part)]
        for part in (begins[max(begin - 10, 0) : begin - 1], begins[begin + 1 : end + 1])
    )
    if gone := sorted(set(first["rank"]) - set(second["rank"])):
        silent = set(found.events[found.events["kind"] == "silent"]["rank"])
        how = "fell silent" if set(gone) <= silent else "ended"
        return f"{listed(gone)} {how} then."
    spent = [part.groupby("rank")[["updates", *PARTS]].sum() for part in (first, second)]
    before, after = (part[[*PARTS]].div(part["updates"], axis=0) for part in spent)
    more = (after - before).dropna()
    # Ranks that lost at least half as much of their speed as all together did. In the exchange they wait for others.
    lost = more[OWN].sum(axis=1) / after.loc[more.index, OWN].sum(axis=1)
    guilty = more.index[lost > 0.5 * (1 - speed(second) / speed(first))]
    more = (more.loc[guilty] if len(guilty) else more).median()
    if not more.sum() > 0:
        return ""
    who = f"of {listed(guilty).lower()} " if 0 < 2 * len(guilty) <= len(lost) else ""
    return f"Then updates {who}took longer: {where(more)}."


def one_policy(found: Findings) -> Verdict:
    """Whether ranks stayed close to one another, beside the way that they went together."""
    data = found.consensus
    if found.run.size < 2:
        return Verdict("good", "The run has a single rank")
    if data.empty or data["instant"].nunique() < 3:
        return Verdict("unknown", TOO_EARLY, "Measuring consensus takes three snapshots of the parameters.")
    if data.groupby("rank")["update"].max().median() < 3:
        return Verdict("unknown", TOO_EARLY, "Most ranks have finished fewer than three updates.")
    end = late(data)
    radius, share = end["relative_distance"].max(), _own_share(end)
    numbers = f"In the last fifth of the run, the parameters of each rank were within {radius:.2%} of their mean."
    if found.begins_late:
        return Verdict("unknown", BEGINS_LATE, numbers)
    numbers += f" Of what the ranks have changed since the start, {1 - share:.0%} is common to all."
    alone = " They exchange nothing." if exchange(found) == "none" else ""
    if share > APART:
        return Verdict("bad" if not alone else "look", "The ranks have drifted apart", numbers + alone)
    each = end.groupby("rank")["distance_to_mean"].median()
    far = each.index[each > FAR * each.median()]
    if len(far) and len(each) > 2:
        return Verdict("look", f"{listed(far)} {'is' if len(far) == 1 else 'are'} far from the others", numbers)
    absent = set(range(found.run.size)) - set(each.index)
    return Verdict("good", f"The {'remaining ' * bool(absent)}ranks are in consensus", numbers)


def late(data: pd.DataFrame) -> pd.DataFrame:
    """The last fifth of the instants."""
    return data[data["instant"] >= data["instant"].quantile(0.8)]


def _own_share(late: pd.DataFrame) -> float:
    """Of the way since the first instant, what is not that of the mean: 0 for one policy, towards 1 for strangers."""
    moved = float((late["moved"] ** 2).mean())
    return float(np.sqrt((late["distance_to_mean"] ** 2).mean() / moved)) if moved else 0.0


# By the exit code of the run.
ENDS = {
    0: ("good", "It finished"),
    1: ("bad", "It failed with an error"),
    3: ("look", "It finished, but ranks were lost on the way"),
    4: ("look", "It finished, but ranks diverged"),
    5: ("look", "It ended, but some metrics or checkpoints could not be written"),
    75: ("look", "It was stopped by a signal"),
}


def ended(found: Findings) -> Verdict:
    """How the run's last start came to its end."""
    end, last = found.end, f"The last record is at {clock_time(found.last_s)}."
    if end["goes_on"]:
        return Verdict("unknown", "It is still running", last)
    if not end["ended"]:
        more = f"{last} It was probably killed; gala-mpi status checks that."
        return Verdict("bad", "It did not exit cleanly", more)
    code = end.get("code")
    resumed, stops = found.run.segments[-1].resumed, found.events[found.events["kind"] == "stopped"]
    # A stop that was resumed from lies before its checkpoint.
    if code == 0 and (stops["end_s"] > (resumed["time_s"] if resumed else 0)).any():
        return Verdict("good", "It finished early", f"A callback or --stop-at-return ended it. {last}")
    tone, head = (
        ENDS.get(code, ("look", f"It ended with exit code {code}")) if code is not None else ("good", "It ended")
    )
    return Verdict(tone, head, f"{last}" + (f" Exit code {code}." if code else ""))


# By kind of event, the gravest first: what is said of ranks, from an instant on.
WRONG = {
    "missing": "{} {have} no readable metrics file",
    "failed": "{} failed with an error at {}",
    "silent": "{} fell silent at {}",
    "diverged": "{} diverged at {}",
    "dead critic": "{} had a collapsed critic from {} on",
    "dead units": "{} had over 90 % dead units from {} on",
    "low memory": "{} had a host without free memory from {} on",
    "swapping": "{} had a swapping host from {} on",
    "lost": "{} {were} out of contact with the others from {} on",
    "rejected": "{} got messages that were not finite, from {} on",
    "unwritten": "{} could not write all records, from {} on",
    "env_restart": "{} had {count:,} simulator restart{s}, from {} on",
}


def wrong(found: Findings) -> Verdict:
    """What else the events say."""
    said = []
    for kind, text in WRONG.items():
        events = found.events[found.events["kind"] == kind]
        if len(events):
            ranks = sorted(set(events["rank"]))
            verbs = {"have": "has", "were": "was"} if len(ranks) == 1 else {"have": "have", "were": "were"}
            verbs |= {"count": len(events), "s": "s"[: len(events) > 1]}
            said.append(text.format(listed(ranks), clock_time(events["begin_s"].min()), **verbs))
    if not said:
        warnings = found.events[found.events["kind"] == "warning"]
        if (end := ended(found)).tone in ("bad", "look") and found.end.get("code") != 75:
            return Verdict(end.tone, end.head, "The metrics do not say why; see the job's output.")
        if warnings.empty:
            return Verdict("good", "No errors or warnings were recorded")
        count = f"{len(warnings)} warnings" if len(warnings) > 1 else "a warning"
        return Verdict("look", f"Nothing but {count}", f"The first: {warnings['what'].iloc[0]}")
    grave = {"missing", "failed", "silent", "diverged"} & set(found.events["kind"])
    return Verdict("bad" if grave else "look", said[0], "".join(f"{text}. " for text in said[1:]).rstrip())


QUESTIONS: tuple[tuple[str, str, Callable[[Findings], Verdict]], ...] = (
    ("learning", "Did it learn?", learned),
    ("throughput", "Did throughput drop?", dropped),
    ("throughput", "Is a rank slow?", slow),
    ("consensus", "Are the ranks in consensus?", one_policy),
    ("events", "What went wrong?", wrong),
    ("runs", "How did it end?", ended),
)
"""Each with the section of the page that shows more, and who answers it."""


def exchange(found: Findings) -> str:
    """The setting of that name; empty if the configuration has none."""
    try:
        return found.run.setting("exchange")
    except RunError:
        return ""


def listed(ranks: Iterable[int]) -> str:
    """Ranks by name, the first few of many."""
    ranks = list(ranks)
    names = [*map(str, ranks[:NAMED]), *([f"{len(ranks) - NAMED} more"] if len(ranks) > NAMED else [])]
    return f"Rank {names[0]}" if len(names) == 1 else f"Ranks {', '.join(names[:-1])} and {names[-1]}"


def clock_time(seconds: float) -> str:
    """An instant of the run, as people say it."""
    length = lasting(seconds)
    return f"minute {length.removesuffix(' min')}" if " h " not in length and length.endswith(" min") else length


def lasting(seconds: float) -> str:
    """A length of time."""
    if seconds < 180:
        return f"{seconds:.0f} s"
    if seconds < 600:
        return f"{seconds / 60:.2g} min"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes:02d} min" if hours else f"{minutes} min"
