"""What the report says of a run's operating conditions. `stress` makes their table and their figure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gala_analysis.report.findings import Findings
from gala_analysis.report.wording import Verdict
from gala_mpi.runs.evaluations import BETTER, UNSEEN

AGAIN = "Run gala-mpi eval with --baseline."


def holds(findings: Findings) -> Verdict:
    """Judge whether the policy stays ahead of its baselines in all conditions."""
    test = findings.condition_test
    if test is None:
        return Verdict("unknown", "No conditions were evaluated", f"{findings.condition_error} {AGAIN}".strip())
    if why := findings.mismatch(test.changes, test.checkpoints, test.players[0]):
        return Verdict("unknown", "There is no current evaluation", f"The last one does not count: {why}. {AGAIN}")
    worst = test.worst_line()
    if failures := test.failures():
        return Verdict("bad", "Episodes fail in a condition", "; ".join([*failures, *test.first_defeats()]))
    if not test.conditions[0].outcomes:
        return Verdict("unknown", "The conditions were evaluated without a baseline", f"{worst} {AGAIN}")
    if defeats := test.first_defeats():
        return Verdict("bad", "It falls behind a baseline", " ".join([*defeats, worst]))
    if unclear := [one.label for one in test.conditions if set(one.outcomes) - {BETTER}]:
        return Verdict("look", "It is not always clearly ahead", f"See these conditions: {', '.join(unclear)}. {worst}")
    if not any(one.family == UNSEEN for one in test.conditions):
        worst += " None was unseen in training."
    return Verdict("good", "It stays ahead of the baselines", worst)


def questions(all_findings: Sequence[Findings]) -> list[tuple[str, str, Callable[[Findings], Verdict]]]:
    """Return the question on conditions, if some run was evaluated in several."""
    is_tested = any(findings.condition_test or findings.condition_error for findings in all_findings)
    return [("learning", "Does it hold in every operating condition?", holds)] if is_tested else []
