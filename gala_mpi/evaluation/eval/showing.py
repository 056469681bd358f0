"""An episode that is shown, in a video or a window, while it is played. Local."""

from __future__ import annotations

import logging

from gala_mpi.envs.environments import Step
from gala_mpi.envs.pictures import Shown, resized
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.episodes import PlayedEpisode, Round
from gala_mpi.evaluation.eval.options import EvalOptions
from gala_mpi.evaluation.eval.screens import Screen, Video, Window
from gala_mpi.user_code import EndedProgramError, SimulatorError

log = logging.getLogger(__name__)


class Showing:
    """The screens for the first of the simulators. They open with its first picture, which needs a reset.

    Attributes:
        episode: The first episode, once it has been shown whole.
    """

    def __init__(self, options: EvalOptions, env: str, shown: Shown) -> None:
        self._options, self._env, self._shown, self._black = options, env, shown, True
        self._screens: list[Screen] = []
        self._size: tuple[int, ...] = ()
        self._is_closed = False
        self.episode: PlayedEpisode | None = None

    def observe(self, round_: Round, _step: Step | None) -> None:
        """Show the first episode of the first round before each of its steps, and close the screens at its end."""
        if self._is_closed:
            return
        first = next((one for one in round_.episodes if one.number == round_.numbers.start), None)
        if first is None:
            self.show()
        else:
            self.close(whole=True)
            self.episode = None if self.broken else first

    def _open(self) -> None:
        options, env, shown = self._options, self._env, self._shown
        try:
            shown.look()
            per_second = shown.per_second
        except EndedProgramError:
            raise
        except SimulatorError as error:
            reason = f"{env}: {error}; it must support render_mode='rgb_array'"
            raise ConfigError.because("watch" if options.video is None else "video", reason) from error
        if options.video is not None:
            self._screens.append(Video(options.video, per_second))
        if options.watch:
            self._screens.append(Window(env, per_second))

    @property
    def broken(self) -> bool:
        """Whether not all could be shown."""
        return any(screen.broken for screen in self._screens)

    def show(self) -> None:
        """Put the simulator's picture on all screens. Raises ConfigError if there is none, or no screen opens."""
        if not self._screens:
            self._open()
        picture = self._shown.look()
        # A plot that is cropped to its contents changes size from frame to frame.
        self._size = self._size or picture.shape[:2]
        picture = resized(picture, self._size)
        self._black = self._black and not picture.any()
        for screen in self._screens:
            screen.show(picture)

    def close(self, *, whole: bool) -> None:
        """Close the screens, unless that is done; `whole`: the episode was played to its end."""
        if self._is_closed:
            return
        self._is_closed = True
        for screen in self._screens:
            screen.close(whole=whole)
        self._shown.stop()
        if whole and self._black:
            log.warning("every frame is black; check the environment's render(), or set SDL_VIDEODRIVER=offscreen")
