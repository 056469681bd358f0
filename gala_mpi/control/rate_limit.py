"""What the start of a run says of its rate limit."""

from __future__ import annotations

from textwrap import shorten

from gala_mpi.control.stages import RateLimit
from gala_mpi.envs.environments import Simulators
from gala_mpi.settings.action_changes import changes_in_words


def limit_lines(simulators: Simulators) -> list[str]:
    """Describe the rate limit of these simulators, if they have one, for the start of a run."""
    limit: RateLimit | None = getattr(simulators, "rate_limit", None)
    if limit is None:
        return []
    most, initial = (shorten(changes_in_words(values.tolist()), 60) for values in (limit.most, limit.initial))
    return [f"rate limit: actions change by at most {most} in a step, and begin at {initial}"]
