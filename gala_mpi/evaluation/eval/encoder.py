"""An ffmpeg process that writes one video. imageio-ffmpeg's own writer does not tell if that failed. Local."""

from __future__ import annotations

import contextlib
import os
import select
import subprocess
from pathlib import Path

from gala_mpi.envs.pictures import Picture

# A palette for each frame: one for all would need all of them at once.
PALETTES = "split[a][b];[a]palettegen=stats_mode=single[p];[b][p]paletteuse=new=1"
KINDS = {
    ".mp4": ["-vcodec", "libx264", "-pix_fmt", "yuv420p", "-crf", "25"],
    ".gif": ["-vcodec", "gif", "-pix_fmt", "pal8", "-vf", PALETTES],
}
# A GIF counts in hundredths of a second, so frames beyond this rate are dropped.
MOST_GIF_FPS = 50
TIMEOUT_S = 600


class Encoder:
    """Runs `program` to write RGB frames of this (height, width) to `path`, as one of KINDS. Raises OSError."""

    def __init__(self, program: str, path: Path, size: tuple[int, ...], per_second: float) -> None:
        kind = path.suffix.lower()
        source = ["-f", "rawvideo", "-pix_fmt", "rgb24", "-s", f"{size[1]}x{size[0]}", "-r", str(per_second), "-i", "-"]
        options = KINDS[kind]
        if kind == ".gif" and per_second > MOST_GIF_FPS:
            options = [*options[:-1], f"fps={MOST_GIF_FPS}:round=up,{PALETTES}"]
        # Absolute, as ffmpeg takes `a:b.mp4` for a protocol. In a group of its own, where Ctrl-C does not reach it.
        command = [program, "-y", "-v", "error", "-xerror", *source, *options, str(path.absolute())]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0)
        assert self._process.stdin is not None
        self._pipe, self._writable = self._process.stdin.fileno(), select.poll()
        os.set_blocking(self._pipe, False)
        self._writable.register(self._pipe, select.POLLOUT)

    def write(self, picture: Picture) -> None:
        """Encode the next frame. Raises OSError, also if ffmpeg reads nothing for TIMEOUT_S."""
        rest = memoryview(picture.tobytes())
        while rest:
            if not self._writable.poll(1000 * TIMEOUT_S):
                raise OSError(f"ffmpeg has read nothing for {TIMEOUT_S} s")
            rest = rest[os.write(self._pipe, rest) :]

    def finish(self) -> None:
        """Complete the file. Raises OSError if it is not whole."""
        try:
            self._process.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise OSError(f"ffmpeg has not finished within {TIMEOUT_S} s") from error
        if code := self._process.returncode:
            raise OSError(f"ffmpeg ended with code {code}")

    def kill(self) -> None:
        """End the process, if it still runs."""
        if self._process.returncode is None:
            self._process.kill()
            with contextlib.suppress(OSError):
                self.finish()
