"""When each rank writes its checkpoints: as often as is cheap, and one after the other, not all at once."""

from __future__ import annotations

import math

# What a file system of a cluster takes without its other users' noticing.
TOGETHER_BYTES_PER_S = 2e9
# Of a whole job. Each checkpoint creates, syncs, renames and removes a file, and one server may do that for all users.
CHECKPOINTS_PER_S = 10.0
SHARE_OF_TIME = 0.01
LONGEST_INTERVAL_S = 300.0
# Each divides the next, so ranks in step write at common instants even if they choose different ones.
INTERVALS_S = tuple(LONGEST_INTERVAL_S / 2**halvings for halvings in range(8, -1, -1))


def checkpoint_interval_s(cost_s: float, size: int, nbytes: int) -> float:
    """Choose the shortest interval at which checkpoints burden neither a rank nor a shared file system.

    Args:
        cost_s: How long a checkpoint holds up this rank.
        size: The ranks of the job.
        nbytes: The size of a checkpoint.
    """
    # A rank cannot measure what its job costs the file system's other users.
    shared_s = max(size / CHECKPOINTS_PER_S, size * nbytes / TOGETHER_BYTES_PER_S / SHARE_OF_TIME)
    shortest_s = max(cost_s / SHARE_OF_TIME, shared_s)
    return next((interval_s for interval_s in INTERVALS_S if interval_s >= shortest_s), LONGEST_INTERVAL_S)


def turn_s(rank: int, size: int, nbytes: int, longest_s: float) -> float:
    """Return how long a rank waits when all begin to write a checkpoint, as if one wrote after the other.

    Args:
        rank: The rank that asks.
        size: The ranks of the job.
        nbytes: The size of a checkpoint. They write at TOGETHER_BYTES_PER_S, which a few ranks do not notice.
        longest_s: The longest wait of the last rank.
    """
    return min(size * nbytes / TOGETHER_BYTES_PER_S, longest_s) * rank / size


def next_turn_s(time_s: float, every_s: float, phase: float) -> float:
    """Return when a rank's turn comes next. It has one in each interval of `every_s`, at the share `phase` of it."""
    return (math.floor(time_s / every_s - phase) + 1 + phase) * every_s
