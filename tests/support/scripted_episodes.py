"""Episodes for `scripted.ScriptedEnv`: the reward, the two flags and the lives of each step."""

from __future__ import annotations

import pytest
from gymnasium.vector import AutoresetMode

NEXT, SAME = AutoresetMode.NEXT_STEP, AutoresetMode.SAME_STEP
MODES = pytest.mark.parametrize("mode", [NEXT, SAME])
# Three steps, then the game is over; two steps, then it is cut short.
TERMINATES = [[(1.0, False, False, 1), (2.0, False, False, 1), (4.0, True, False, 1)]]
TRUNCATES = [[(8.0, False, False, 1), (16.0, False, True, 1)]]
# Three lives: the first is lost at step 2, the next at step 3, the last at step 5, with the game.
LIVES = [
    [
        (5.0, False, False, 3),
        (-7.0, False, False, 2),
        (2.0, False, False, 1),
        (0.0, False, False, 1),
        (3.0, True, False, 0),
    ]
]
