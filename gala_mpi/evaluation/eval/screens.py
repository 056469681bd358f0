"""Where an episode is shown: in a file, or in a window. Local."""

from __future__ import annotations

import contextlib
import logging
import os
import uuid
from abc import ABC, abstractmethod
from pathlib import Path

import numpy as np

from gala_mpi.envs.pictures import Picture
from gala_mpi.errors import ConfigError
from gala_mpi.evaluation.eval.encoder import Encoder
from gala_mpi.files import first_line

INSTALL = "pip install 'gala-mpi[video]'"
# Pixels of the shorter side: smaller pictures are enlarged by a whole number.
LEAST_SIDE = 400
log = logging.getLogger(__name__)


class Screen(ABC):
    """Shows pictures (H, W, 3), all of one size, one after the other; as long as it is not `broken`."""

    broken = False

    @abstractmethod
    def show(self, picture: Picture) -> None:
        """Show the next one."""

    @abstractmethod
    def close(self, *, whole: bool) -> None:
        """No more will come; `whole`: the episode was played to its end."""


def find_display(*, needed: bool) -> None:
    """Raise ConfigError if a display is needed, and there is none."""
    if any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "SDL_VIDEODRIVER")):
        return
    if needed:
        raise ConfigError.because("watch", "there is no display (DISPLAY is not set); record a --video instead")
    # What draws with SDL or MuJoCo would look for one, and complain. Under SDL's dummy some draw nothing.
    os.environ["SDL_VIDEODRIVER"] = "offscreen"
    os.environ.setdefault("MUJOCO_GL", "egl")


def enlarged(picture: Picture) -> Picture:
    """The picture, large enough to be seen, with even sides: video needs them."""
    times = max(LEAST_SIDE // min(picture.shape[:2]), 1)
    picture = picture.repeat(times, 0).repeat(times, 1)
    height, width = (side // 2 * 2 for side in picture.shape[:2])
    return np.ascontiguousarray(picture[:height, :width])


class Video(Screen):
    """A file that has its name once it is whole. Raises ConfigError if there can be none."""

    def __init__(self, path: Path, per_second: float) -> None:
        try:
            import imageio_ffmpeg
        except ImportError as error:
            raise ConfigError.because("video", f"requires an encoder: {INSTALL}") from error
        self._program, self._path, self._per_second = imageio_ffmpeg.get_ffmpeg_exe(), path, per_second
        self._scratch = path.with_name(f"{path.stem}.{uuid.uuid4().hex[:12]}.tmp{path.suffix}")
        self._file: Encoder | None = None

    def show(self, picture: Picture) -> None:
        """Write the next picture."""
        if self.broken:
            return
        picture = enlarged(picture)
        try:
            self._file = self._file or Encoder(self._program, self._scratch, picture.shape[:2], self._per_second)
            self._file.write(picture)
        except OSError as error:
            self._give_up(error)

    def close(self, *, whole: bool) -> None:
        """Give the file its name, or remove it."""
        if self._file is None or self.broken:
            return
        try:
            if whole:
                self._file.finish()
                self._scratch.replace(self._path)
            else:
                self._discard()
        except OSError as error:
            self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        """No reason to end an evaluation, in which other ranks play."""
        self.broken = True
        log.warning("%s cannot be written (%s); check the free disk space", self._path, first_line(error))
        self._discard()

    def _discard(self) -> None:
        if self._file is not None:
            self._file.kill()
        with contextlib.suppress(OSError):
            self._scratch.unlink(missing_ok=True)


class Window(Screen):
    """A window, in which the episode goes at its own speed. Raises ConfigError where there is no display."""

    def __init__(self, title: str, per_second: float) -> None:
        os.environ.setdefault("PYGAME_HIDE_SUPPORT_PROMPT", "1")
        try:
            import pygame
        except ImportError as error:
            raise ConfigError.because("watch", f"requires pygame: {INSTALL}") from error
        try:
            pygame.display.init()
        except pygame.error as error:
            raise ConfigError.because(
                "watch", f"no window can be opened ({error}); record a --video instead"
            ) from error
        self._pygame, self._title, self._per_second = pygame, title, per_second
        self._clock, self._open = pygame.time.Clock(), True

    def show(self, picture: Picture) -> None:
        """Show the next picture, in its time; nothing any more once somebody has closed the window."""
        if not self._open:
            return
        pygame, picture = self._pygame, enlarged(picture)
        window = pygame.display.get_surface()
        if window is None:
            window = pygame.display.set_mode((picture.shape[1], picture.shape[0]))
            pygame.display.set_caption(self._title)
        pygame.surfarray.blit_array(window, picture.swapaxes(0, 1))
        pygame.display.flip()
        self._clock.tick(self._per_second)
        if any(event.type == pygame.QUIT for event in pygame.event.get()):
            self.close(whole=False)

    def close(self, *, whole: bool) -> None:
        """Close the window."""
        self._open = False
        with contextlib.suppress(self._pygame.error):
            self._pygame.display.quit()
