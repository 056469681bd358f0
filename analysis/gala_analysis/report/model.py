"""What the report says of a learner's model of the plant, from its predictions of steps that it had not seen."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gala_analysis.report.findings import Findings
from gala_analysis.report.wording import TOO_EARLY, Verdict

# The limits of the errors, where 1 is as bad as a guess without a model.
TRUSTED_ERROR = 0.3
USELESS_ERROR = 0.8
ERRORS = ("sensor_error", "reward_error")


def trusts(found: Findings) -> Verdict:
    """Whether the model has predicted sensors and rewards, by its larger error in the last fifth of the records."""
    curves = [found.metrics.get(("scalars", name)) for name in ERRORS]
    late = [float(curve["value"].iloc[-len(curve) // 5 :].mean()) for curve in curves if curve is not None]
    if len(late) < len(ERRORS):
        return Verdict("unknown", TOO_EARLY, "No test of a model is recorded.")
    sensors, rewards = late
    more = (
        f"On steps that it had not seen, it missed the sensors by {sensors:.0%} of their movement, "
        f"and the rewards by {rewards:.0%} of their deviation."
    )
    if max(late) < TRUSTED_ERROR:
        return Verdict("good", "The model predicts well where the policy has been", more)
    more += " Noise that nothing can predict counts too. Judge the policy by gala-mpi eval --baseline."
    if min(late) < USELESS_ERROR:
        return Verdict("look", "The model predicts only roughly", more)
    return Verdict("bad", "The model predicts little", f"{more} More sensors or a longer --history may help.")


def questions(all_found: Sequence[Findings]) -> list[tuple[str, str, Callable[[Findings], Verdict]]]:
    """The question on the model, if some run has tested one."""
    is_tested = any(("scalars", ERRORS[0]) in found.metrics for found in all_found)
    return [("metrics", "Can the model be trusted?", trusts)] if is_tested else []
