"""The text that `gala-mpi check` prints."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from gala_mpi.evaluation.check.findings import MORE_TIME, constant_columns, first_names, one_hot_parts
from gala_mpi.evaluation.check.trials import Trials
from gala_mpi.settings.action_changes import changes_in_words
from gala_mpi.units import count_of, rounded

# With more numbers that have no names, a row stands for a whole part of the observation, or for all actions.
MOST_ROWS = 32


def measurements(trials: Trials, start_s: float) -> list[str]:
    """Write the lines on costs, episodes and ranges. `start_s` is the time that making the simulator took."""
    meter = trials.meter
    step_s = float(np.mean(meter.step_times_s))
    facts = {
        "start": _time(start_s),
        "reset": f"{_time(float(np.mean(meter.reset_times_s)))} (mean of {len(meter.reset_times_s):,})",
        "step": f"{_time(step_s)} (mean of {len(meter.step_times_s):,}; slowest {_time(max(meter.step_times_s))})",
    }
    if period_s := meter.simulators.chain.signals.period_s:
        facts["period"] = f"{period_s:g} s"
    if most_changes := meter.config.max_action_change:
        facts["limit"] = f"actions change by at most {changes_in_words(most_changes)} in a step"
    facts["episodes"] = _episodes(trials)
    facts["repeats"] = _repeats(trials)
    if len(columns := constant_columns(trials)):
        facts["constant"] = first_names(map(meter.simulators.observations.unmasked.element, columns), len(columns))
    rows = [("signal", "least", "greatest"), *((name, *_ends(low, high)) for name, low, high in _ranges(trials))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = [f"{name:{widths[0]}}  {low:>{widths[1]}}  {high:>{widths[2]}}" for name, low, high in rows]
    return [*(f"{title:9} {text}" for title, text in facts.items()), "", *table, ""]


def _time(seconds: float) -> str:
    return f"{rounded(seconds)} s" if seconds >= 1 else f"{rounded(1000 * seconds)} ms"


def _episodes(trials: Trials) -> str:
    outcomes = trials.meter.outcomes
    parts = []
    for end in ("terminated", "truncated"):
        if lengths := [len(one.rewards) for one in outcomes if getattr(one, end)]:
            shortest = f"{min(lengths):,} to " if min(lengths) < max(lengths) else ""
            parts.append(f"{len(lengths):,} {end} after {shortest}{count_of(max(lengths), 'step')}")
    return "; ".join(parts) or f"none ended within {count_of(max(len(one.rewards) for one in outcomes), 'step')}"


def _repeats(trials: Trials) -> str:
    replay = trials.replay
    hint = "let reset restore all state and use its seed"
    if replay.differs_at == 0:
        return f"no, the same seed gave another first observation; {hint}"
    if replay.differs_at is not None:
        return f"no, the same seed and actions gave another result in step {replay.differs_at:,}; {hint}"
    if not replay.steps:
        return f"not tried; {MORE_TIME}"
    return f"yes, the same seed and actions gave the same {count_of(replay.steps, 'step')}"


def _ranges(trials: Trials) -> Iterator[tuple[str, float, float]]:
    meter = trials.meter
    observations = meter.simulators.observations.unmasked
    actions = meter.simulators.actions
    for part, name, is_choice in zip(
        observations.parts, observations.boxes, one_hot_parts(observations.space), strict=True
    ):
        columns = slice(part.start, part.start + part.size)
        low = meter.observed.low[columns]
        high = meter.observed.high[columns]
        if is_choice or (part.size > MOST_ROWS and not observations.signals):
            yield f"{name} ({part.size:,} {'one-hot values' if is_choice else 'values'})", low.min(), high.max()
        else:
            yield from zip(map(observations.element, range(columns.start, columns.stop)), low, high, strict=True)
    if actions.count > MOST_ROWS and not actions.signals:
        yield f"action ({actions.count:,} values)", meter.applied.low.min(), meter.applied.high.max()
    else:
        yield from zip(map(actions.element, range(actions.count)), meter.applied.low, meter.applied.high, strict=True)
    yield "reward", meter.rewarded.low[0], meter.rewarded.high[0]


def _ends(low: float, high: float) -> tuple[str, str]:
    """Write both with as many digits as tell them apart: a small signal may lie on a large offset."""
    digits = 4
    if high > low:
        digits += int(np.clip(np.log10(max(abs(low), abs(high)) / (high - low)), 0, 12))
    texts = [f"{end:.0f}" if 10**digits <= abs(end) < 1e9 else f"{end:.{digits}g}" for end in (low, high)]
    return texts[0], texts[1]
