"""The reading of checkpoints that earlier releases stored. Stored files are never rewritten.

`gala_mpi.settings.upgrade` converts their settings.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

CHECKPOINT_FORMAT = 5
# The heads' names in the earlier layout of format 1, and today's.
HEADS = {"actor": "heads.0", "critic": "heads.1", "head": "heads.0.0"}
OLD_TENSOR = re.compile(r"\A(parameters\.|optimiser\.mean_square\.)(actor|critic|head)(?=\.)")


def upgrade_tensors(tensors: Mapping[str, T]) -> dict[str, T]:
    """Give a checkpoint's tensors their current names. No current policy has a part with one of the old names."""
    return {OLD_TENSOR.sub(lambda old: old[1] + HEADS[old[2]], name): tensor for name, tensor in tensors.items()}
