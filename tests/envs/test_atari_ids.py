"""An older id of an Atari game never trains on raw frames unasked."""

import pytest
from pitfall_settings import read_settings

from gala_mpi.errors import ConfigError

OLDER = ["--env", "PongNoFrameskip-v4", "--env-kwargs"]


def test_arguments_that_would_leave_frames_raw_are_refused():
    with pytest.raises(ConfigError, match="raw frames; use ALE/Pong-v5"):
        read_settings([*OLDER, "difficulty=1"], 1)


def test_the_memory_of_a_game_needs_no_preprocessing():
    assert read_settings([*OLDER, "obs_type=ram"], 1).environment.env == "PongNoFrameskip-v4"
