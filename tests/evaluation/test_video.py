"""A video has the episode's frames at their speed, or it is reported as not written."""

import subprocess
from types import SimpleNamespace

import imageio_ffmpeg
import numpy as np
import pytest
from PIL import Image, ImageSequence

from gala_mpi.evaluation.video import EpisodeViewer, Video


@pytest.mark.parametrize("name", ["game.mp4", "game.gif"])
@pytest.mark.parametrize("whole", [True, False])
def test_a_full_disk_keeps_the_earlier_video(name, whole, tmp_path, monkeypatch):
    # With the signal ignored, writes beyond the limit fail as they do over a quota.
    limited = tmp_path / "ffmpeg"
    limited.write_text(f'#!/bin/sh\ntrap "" XFSZ\nulimit -f 1\nexec "{imageio_ffmpeg.get_ffmpeg_exe()}" "$@"\n')
    limited.chmod(0o755)
    monkeypatch.setenv("IMAGEIO_FFMPEG_EXE", str(limited))
    (path := tmp_path / name).write_text("earlier")
    film = Video(path, 30)
    film.show(np.zeros((40, 40, 3), np.uint8))
    film.close(whole=whole)
    assert film.broken == whole and path.read_text() == "earlier" and set(tmp_path.iterdir()) == {limited, path}


@pytest.mark.parametrize("program", ["exec sleep 3600", "exit 1"], ids=["hangs", "dies"])
def test_an_encoder_that_takes_no_frame_is_given_up(program, tmp_path, monkeypatch):
    (ffmpeg := tmp_path / "ffmpeg").write_text(f"#!/bin/sh\n{program}\n")
    ffmpeg.chmod(0o755)
    monkeypatch.setenv("IMAGEIO_FFMPEG_EXE", str(ffmpeg))
    monkeypatch.setattr("gala_mpi.evaluation.video.TIMEOUT_S", 0.5)
    film = Video(tmp_path / "game.mp4", 30)
    film.show(np.zeros((1000, 1000, 3), np.uint8))
    assert film.broken and list(tmp_path.iterdir()) == [ffmpeg]


def test_frames_of_changing_size_are_scaled_to_the_first(tmp_path):
    video = tmp_path / "game.mp4"
    camera = SimpleNamespace(look=lambda: picture, per_second=30, stop=lambda: None)
    showing = EpisodeViewer(camera, "plot", video=video, watch=False)
    for size in (400, 400), (400, 404), (190, 380):
        picture = np.zeros((*size, 3), np.uint8)
        picture[:, size[1] // 2 :] = 255
        showing.show()
    showing.close(whole=True)
    decode = [imageio_ffmpeg.get_ffmpeg_exe(), "-i", video, "-f", "rawvideo", "-pix_fmt", "rgb24", "-"]
    found = np.frombuffer(subprocess.check_output(decode, timeout=60), np.uint8).reshape(3, 400, 400, 3)
    assert found[:, :, :190].max() < 10 and found[:, :, 210:].min() > 245


@pytest.mark.parametrize(
    ("per_second", "frames", "delays_ms"), [(125, 10, [20] * 4), (125, 1, [20]), (20, 2, [50] * 2)]
)
def test_a_gif_lasts_as_long_as_the_episode(per_second, frames, delays_ms, tmp_path, capfd):
    film = Video(tmp_path / "game.gif", per_second)
    for shade in range(frames):
        film.show(np.full((40, 40, 3), 20 * shade, np.uint8))
    film.close(whole=True)
    with Image.open(tmp_path / "game.gif") as gif:
        assert [frame.info["duration"] for frame in ImageSequence.Iterator(gif)] == delays_ms
    assert not capfd.readouterr().err
