"""The run table: what every rank has done, known to all ranks, kept by none.

It is the membership table with the words of a run in its rows: steps taken, requests to stop and the end itself thus
reach every rank without a server whose death would end the run. See `gossip.membership.table` for who writes and reads
what, how news spreads, and how all of it grows. No call in the training loop is collective, and none waits.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from gala_mpi.episode_means import Mean, RecentEpisodes, pooled
from gala_mpi.gossip.membership.news import ROW_BYTES
from gala_mpi.gossip.membership.table import FINISHED, MAY_BLOCK, SETTLED, MembershipTable
from gala_mpi.gossip.transport.progress_thread import ProgressThread
from gala_mpi.settings.environment import info_keys

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from gala_mpi.envs.environments import Episode

STOP, DIVERGED, FAILED, UNWRITTEN, EARLY = 2, 4, 8, 16, 128
# The rank's mean return is no longer provisional; it may decide. Like all flags, they are only ever set.
UNBIASED, DECISIVE = 1024, 2048
# The rank has ended within an update.
INTERRUPTED = 4096
# The rank has played its last episode of an evaluation on its own simulator.
EVALUATED = 8192
LARGEST_WEIGHT = 2**16 - 1
# Above the flags: which error has ended a rank.
ERROR_AT = 16
OWN_FLAGS = STOP | DIVERGED | FAILED | UNWRITTEN | EARLY | UNBIASED | DECISIVE | INTERRUPTED | EVALUATED
assert not (FINISHED | MAY_BLOCK | SETTLED) & OWN_FLAGS

# Short updates read the others' rows this often, and whenever they have spent this share of the remaining budget.
POLL_EVERY_S, POLL_SHARE = 0.02, 1 / 32
COUNTERS = ("beat", "flags", "agent_steps", "episodes")


def row_type(log_info: Sequence[str]) -> np.dtype[np.void]:
    """A rank's row, in whole cache lines: one without --log-info, two for up to five keys.

    `value`, `simulators` and `given` are the fields of a `Mean`: of the rank's last returns, then of each info key.
    """
    means = (1 + len(info_keys(log_info)),)
    fields = [*((name, "<i8", ()) for name in COUNTERS), ("value", "<f8", means)]
    fields += [("staleness", "<u4", ()), ("busy", "<u4", ()), ("simulators", "<u2", means), ("given", "<u2", means)]
    return np.dtype([*fields, ("padding", "u1", (-np.dtype(fields).itemsize % ROW_BYTES,))])


@dataclass(frozen=True)
class Overview:
    """What a rank knows of the whole run; the means are those of `episode_means`, over `averaged` episodes."""

    agent_steps: int
    episodes: int
    mean_return: float
    averaged: int
    staleness: int
    values: Mapping[str, float] = field(default_factory=dict)
    given: Mapping[str, int] = field(default_factory=dict)
    """Of each info key the mean, and the number of episodes that gave it."""
    provisional: bool = False
    decisive: bool = True


class RunTable:
    """This rank's view. Making and freeing it are collective; all else is local.

    A rank is lost when its row has not changed for `timeout_s` seconds, and back when it does. One that is done may
    fall silent, but not before it meets the others. `log_info` and `budget` are the run's --log-info and --total-steps.
    Each rank has so many `simulators`.
    """

    def __init__(
        self,
        comm: Intracomm,
        progress_thread: ProgressThread,
        timeout_s: float,
        log_info: Sequence[str] = (),
        budget: int = 0,
        simulators: int = 1,
    ) -> None:
        row = row_type(log_info)
        self.membership = MembershipTable(comm, progress_thread, timeout_s, row.itemsize)
        """Each `report` and `poll` polls it."""
        self._rows = self.membership.rows.view(row)[:, 0]
        self._mine = self._rows[comm.rank : comm.rank + 1]
        self._rank, self._size, self._budget = comm.rank, comm.size, budget
        # Views that each update uses: making one costs more than the store.
        self._steps, self._flags = self._rows["agent_steps"], self._rows["flags"]
        self.busy = self._rows["busy"]
        """For each rank a count that rises while it works on a long update; a rank may write its own."""
        self._own = {name: self._mine[name].reshape(-1) for name in row.names or ()}
        self._keys, self._seen_keys = info_keys(log_info), set[str]()
        self._recent = RecentEpisodes(simulators, comm.size, self._keys)
        self._others_steps, self._stop, self._logging_rank = 0, False, 0
        self._poll_at_s, self._poll_at_steps = 0.0, 0.0
        self._begun = np.zeros(comm.size, np.int64)

    def _sum_up(self) -> None:
        """Compute what the loop asks for several times an update. To be called whenever rows were read."""
        total, own = int(self._steps.sum()), self._steps.item(self._rank)
        self._others_steps, self._logging_rank = total - own, int(self.membership.lost.argmin())
        self._stop = bool(int(np.bitwise_or.reduce(self._flags)) & STOP)
        self._poll_at_s = time.monotonic() + POLL_EVERY_S
        self._poll_at_steps = own + POLL_SHARE * (self._budget - total) / self._size

    @property
    def total_steps(self) -> int:
        """Agent steps of all ranks, as far as this rank knows; exact after `finish`, if no rank is lost."""
        return self._others_steps + self.own_steps

    @property
    def own_steps(self) -> int:
        """Those that this rank has published."""
        return int(self._steps.item(self._rank))

    def steps_to_come(self, batch: int) -> int:
        """Those that the published rollouts under way still lack, where each has `batch` steps."""
        return int(((self._begun - self._steps) % batch)[~self.membership.lost].sum())

    @property
    def stop_requested(self) -> bool:
        """Whether some rank asked all to stop."""
        return self._stop

    @property
    def lost(self) -> list[int]:
        """Ranks that count as lost, ascending."""
        return [int(rank) for rank in np.flatnonzero(self.membership.lost)]

    @property
    def diverged(self) -> list[int]:
        """Ranks that ended since their parameters were not finite, ascending."""
        return self._with(DIVERGED)

    @property
    def failed(self) -> list[int]:
        """Ranks that ended by an error, ascending."""
        return self._with(FAILED)

    @property
    def unwritten(self) -> list[int]:
        """Ranks that could not write all their metrics, or their last checkpoint, ascending."""
        return self._with(UNWRITTEN)

    @property
    def early(self) -> bool:
        """Whether some rank has found the run complete before its budget."""
        return bool(self._with(EARLY))

    @property
    def interrupted(self) -> bool:
        """Whether some rank has ended within an update."""
        return bool(self._with(INTERRUPTED))

    def _with(self, flag: int) -> list[int]:
        return [int(rank) for rank in np.flatnonzero(self._rows["flags"] & flag)]

    @property
    def logging_rank(self) -> int:
        """The rank that speaks for the run: the lowest that is not lost."""
        return self._logging_rank

    def resume_from(
        self, agent_steps: Sequence[int], episodes: int, recent: Sequence[Sequence[float]] = (), reset: bool = True
    ) -> None:
        """Begin with the steps that each rank had taken, and this rank's episodes; see `RecentEpisodes.restore`."""
        self._rows["agent_steps"], self._mine["episodes"] = agent_steps, episodes
        self._begun[:] = agent_steps
        self._recent.restore(recent, reset=reset)
        self.note_episodes([])
        self.settle()
        self._sum_up()

    def ask_all_to_stop(self, *, failed: bool = False, early: bool = False) -> None:
        """Let every rank see, within a few polls, that the run is to end: by an error of this rank, or as complete."""
        self._mine["flags"] |= STOP | failed * FAILED | early * EARLY
        self._sum_up()

    def end_by(self, error: int) -> None:
        """Let every rank see which error, by a number of 32 bits above 0, ends this one."""
        self._mine["flags"] |= error << ERROR_AT
        self.announce()

    def first_ended_by(self, error: int) -> int:
        """The lowest rank that the same error has ended, this one included."""
        return int(np.argmax(self._rows["flags"] >> ERROR_AT == error))

    def note_interruption(self) -> None:
        """Let every rank see that this one ends within an update."""
        self._mine["flags"] |= INTERRUPTED

    def note_evaluated(self) -> None:
        """Let every rank see that this one plays no further episode of an evaluation."""
        self._mine["flags"] |= EVALUATED

    @property
    def all_evaluated(self) -> bool:
        """Whether every rank has said so, is done, or is lost."""
        return bool(((self._flags & EVALUATED > 0) | self.membership.gone).all())

    def note_steps(self, agent_steps: int) -> None:
        """Set this rank's steps within an update. The next `poll` passes them on."""
        self._own["agent_steps"][0] = agent_steps

    def note_resumed(self, agent_steps: Sequence[int], kept: Sequence[int]) -> None:
        """After `resume_from`, before any rank publishes: all steps, and those `kept` of an unfinished update."""
        self._begun[:] = agent_steps
        self._rows["agent_steps"] = self._begun + kept
        self._sum_up()

    def note_episodes(self, episodes: list[Episode], overdue: bool = False) -> None:
        """Add whole episodes to this rank's last ones."""
        own, recent = self._own, self._recent
        own["episodes"][0] += len(episodes)
        for episode in episodes:
            recent.add(episode.env_index, episode.episode_return, episode.values)
        recent.note_overdue(overdue)
        for place, (value, simulators, given) in enumerate(recent.means()):
            own["value"][place] = value if simulators else 0.0
            own["simulators"][place], own["given"][place] = min(simulators, LARGEST_WEIGHT), min(given, LARGEST_WEIGHT)
        own["flags"][0] |= (not recent.provisional) * UNBIASED

    def settle(self) -> None:
        """At the end of an update, after its episodes: let every rank see if this one's mean may decide."""
        self._own["flags"][0] |= self._recent.settle() * DECISIVE

    def report(self, agent_steps: int, staleness: int) -> None:
        """Publish this rank's row, and read the others' if that is due: near the end of the budget it always is."""
        own = self._own
        own["flags"][0] |= SETTLED
        own["agent_steps"][0] = agent_steps
        own["staleness"][0] = min(staleness, 2**32 - 1)
        if agent_steps >= self._poll_at_steps or time.monotonic() >= self._poll_at_s:
            self.poll()
        else:
            self.membership.publish()

    def poll(self) -> None:
        """Read what others have written, and pass it on if that is due. To be called while waiting too."""
        self.membership.poll()
        self._sum_up()

    def announce(self) -> None:
        """Pass on what is known, at once."""
        self.membership.announce()
        self._sum_up()

    def overview(self) -> Overview:
        """The run as this rank knows it."""
        heard = self._rows[~self.membership.lost]
        columns = zip(*(heard[name].T.tolist() for name in ("value", "simulators", "given")), strict=True)
        returns, *of_keys = (pooled(map(Mean, *column)) for column in columns)
        means = dict(zip(self._keys, of_keys, strict=True))
        self._seen_keys.update(key for key, mean in means.items() if mean.episodes)
        means = {key: mean for key, mean in means.items() if key in self._seen_keys and mean.simulators}
        # A rank that has diverged finishes no further episode.
        common = int(np.bitwise_and.reduce(heard["flags"][heard["flags"] & DIVERGED == 0]))
        return Overview(
            agent_steps=self.total_steps,
            episodes=int(self._rows["episodes"].sum()),
            mean_return=returns.value,
            averaged=returns.episodes,
            staleness=int(heard["staleness"].max(initial=0)),
            values={key: mean.value for key, mean in means.items()},
            given={key: mean.episodes for key, mean in means.items()},
            provisional=not common & UNBIASED,
            decisive=bool(common & DECISIVE),
        )

    def returns(self) -> tuple[list[float], list[float]]:
        """What the mean return is made of: this rank's last returns, and the mean of each rank that has one."""
        heard = self._rows[~self.membership.lost]
        return [value for _, value in self._recent.state()], heard["value"][heard["simulators"][:, 0] > 0, 0].tolist()

    def finish(self, *, diverged: bool = False, failed: bool = False, unwritten: bool = False) -> None:
        """Say that this rank is done, and how."""
        self._mine["flags"] |= diverged * DIVERGED | failed * FAILED | unwritten * UNWRITTEN
        self.membership.finish()
        self._sum_up()

    @property
    def all_done(self) -> bool:
        """Whether every rank is done, or lost. Ends: whoever is not heard is lost."""
        return bool(self.membership.gone.all())

    def meet(self) -> None:
        """From now on ranks that are done must be heard too: they poll until all have met."""
        self.membership.meet()
        self._sum_up()

    def free(self) -> None:
        """Free the windows. Collective, once all have met."""
        self.membership.free()
