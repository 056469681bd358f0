"""Values that only look like a Python literal, or like a real bound, keep their meaning."""

import numpy as np
import pytest
from gymnasium.spaces import Box

from gala_mpi.envs.scales import action_warnings
from gala_mpi.envs.spaces import Actions
from gala_mpi.settings import TrainConfig
from gala_mpi.settings.env_kwargs import parse_literal


@pytest.mark.parametrize("text", ["1_1", "2024_01_05", "00", "0x1F", "4j", "[a-z]+", "{id}.xml"])
def test_labels_and_patterns_stay_text(text):
    assert parse_literal(text) == text


def test_thousands_are_a_number():
    assert parse_literal("10_000") == 10000


@pytest.mark.parametrize(
    ("bound", "taken", "warnings"), [(100, 50, 0), (9999, 4999.5, 1), (1e10, 0.5, 1), (np.inf, 0.5, 0)]
)
def test_a_bound_that_may_be_a_placeholder_gets_a_warning(bound, taken, warnings):
    actions = Actions.of(Box(-bound, bound, (1,)), scaled=True)
    assert actions.decode(np.float32([[0.5]])).item() == taken
    assert len(list(action_warnings(TrainConfig(), actions))) == warnings
