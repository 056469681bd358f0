"""What the analysis makes of HDF5 files that no run wrote: one line that names them; nothing is read from elsewhere."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
from conftest import ROOT
from made_runs import episode, write_rank
from warm import analyse

sys.path.insert(0, str(ROOT / "benchmarks" / "soak"))
import fuzz

from gala_analysis.runs import read_run
from gala_mpi.runs import lease, reader
from gala_mpi.runs.run_folder import rank_file


def make_run(folder: Path) -> Path:
    """A valid run of one rank; its file."""
    recorder = write_rank(folder, 0, size=1)
    episode(recorder, 1.0, 100, 10.0)
    recorder.close()
    return folder / "rank-00000.h5"


def replace_table(path: Path, make: object) -> None:
    with h5py.File(path, "r+") as file:
        dtype = file["episodes"].dtype
        attributes = dict(file["episodes"].attrs)
        del file["episodes"]
        make(file, dtype)  # type: ignore[operator]
        if "episodes" in file and isinstance(file.get("episodes", getlink=True), h5py.HardLink):
            file["episodes"].attrs.update(attributes)


def external_link(file: h5py.File, _dtype: np.dtype) -> None:
    file["episodes"] = h5py.ExternalLink(
        str(Path(file.filename).parent.parent / "other" / "rank-00000.h5"), "/episodes"
    )


def soft_link(file: h5py.File, _dtype: np.dtype) -> None:
    file["episodes"] = h5py.SoftLink("/updates")


def huge(file: h5py.File, dtype: np.dtype) -> None:
    file.create_dataset("episodes", (2**50,), dtype, maxshape=(None,), chunks=(1000,))


def huge_row(file: h5py.File, _dtype: np.dtype) -> None:
    file.create_dataset("episodes", (1,), np.dtype([("update", "<i8", (2**27,))]), chunks=(1,))


def virtual(file: h5py.File, dtype: np.dtype) -> None:
    layout = h5py.VirtualLayout((1,), dtype)
    layout[:] = h5py.VirtualSource(str(Path(file.filename).parent.parent / "other" / "rank-00000.h5"), "episodes", (1,))
    file.create_virtual_dataset("episodes", layout)


def external_data(file: h5py.File, dtype: np.dtype) -> None:
    other = Path(file.filename).parent.parent / "other" / "rank-00000.h5"
    file.create_dataset("episodes", (1,), dtype, external=[(str(other), 0, dtype.itemsize)])


def matrix(file: h5py.File, dtype: np.dtype) -> None:
    file.create_dataset("episodes", (2, 2), dtype)


def numbers(file: h5py.File, _dtype: np.dtype) -> None:
    file["episodes"] = np.arange(5.0)


def objects(file: h5py.File, _dtype: np.dtype) -> None:
    file.create_dataset("episodes", (1,), np.dtype([("update", h5py.ref_dtype)]))


def group(file: h5py.File, _dtype: np.dtype) -> None:
    file.create_group("episodes")


def bomb(file: h5py.File, dtype: np.dtype) -> None:
    """A chunk that is small in the file only."""
    rows = np.zeros(1, dtype)
    file.create_dataset("episodes", data=rows, maxshape=(None,), chunks=(2**21,), compression="gzip")


def words(file: h5py.File, dtype: np.dtype) -> None:
    file.create_dataset("episodes", (1,), np.dtype([(name, "S8") for name in dtype.names or ()]))


def update_alone(file: h5py.File, _dtype: np.dtype) -> None:
    file.create_dataset("episodes", (1,), np.dtype([("update", "<i8")]))


@pytest.mark.extended
@pytest.mark.parametrize(
    "make",
    [
        external_link,
        soft_link,
        huge,
        huge_row,
        virtual,
        external_data,
        matrix,
        numbers,
        objects,
        group,
        update_alone,
        bomb,
        words,
    ],
)
def test_a_table_that_is_not_the_files_own_is_refused(make: object, tmp_path: Path) -> None:
    make_run(tmp_path / "other")
    path = make_run(tmp_path / "run")
    replace_table(path, make)
    done = analyse("learning-curves", tmp_path / "run")
    assert done.returncode == 2, done.stderr
    assert len(done.stderr.splitlines()) == 1 and str(path) in done.stderr
    assert not list((tmp_path / "run").glob("*.csv"))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("run_id", None),
        ("size", "many"),
        ("size", 2**62),
        ("size", -1),
        ("config", "{"),
        ("config", "[" * 100_000),
        ("resumed", "{}"),
        ("resumed", '{"time_s": -1, "agent_steps": 0, "updates": []}'),
        ("resumed", '{"time_s": 1, "agent_steps": 0, "updates": ["x"]}'),
        ("resumed", '{"time_s": 1, "agent_steps": 1%s, "updates": []}' % ("0" * 400)),
        ("schema", np.zeros(3)),
    ],
)
def test_attributes_that_no_run_writes_are_refused(name: str, value: object, tmp_path: Path) -> None:
    path = make_run(tmp_path / "run")
    with h5py.File(path, "r+") as file:
        if name in file.attrs:
            del file.attrs[name]
        if value is not None:
            file.attrs[name] = value
    done = analyse("learning-curves", tmp_path / "run")
    assert done.returncode == 2, done.stderr
    assert len(done.stderr.splitlines()) == 1 and str(path) in done.stderr


@pytest.mark.parametrize("wrong", ["interval_s", "dimension", "length"])
def test_sketches_that_no_run_draws_are_refused(wrong: str, tmp_path: Path) -> None:
    for rank, length in ((0, 4), (1, 8 if wrong == "length" else 4)):
        recorder = write_rank(tmp_path / "run", rank, dimension=length)
        recorder.append("sketches", time_s=1.0, update=1, norm=1.0, sketch=np.ones(length, np.float32))
        recorder.close()
    with h5py.File(tmp_path / "run" / "rank-00000.h5", "r+") as file:
        if wrong != "length":
            file["sketches"].attrs[wrong] = "x" if wrong == "interval_s" else 0
    done = analyse("consensus", tmp_path / "run")
    assert done.returncode == 2, done.stderr
    assert len(done.stderr.splitlines()) == 1 and "sketches" in done.stderr


@pytest.mark.extended
def test_a_name_that_would_be_a_formula_is_drawn_as_it_is(tmp_path: Path) -> None:
    run = tmp_path / r"$\frac$"
    path = make_run(run)
    with h5py.File(path, "r+") as file:
        file.attrs["env_id"] = r"$\frac$"
    for script in ("learning-curves", "consensus"):
        assert analyse(script, run).returncode == 0


def test_names_that_are_no_ranks_are_not_opened(tmp_path: Path) -> None:
    make_run(tmp_path / "run")
    for name in (
        "rank-0.h5",
        "rank-00001.h5.txt",
        "rank-00001.1.h5",
        "segment-1",
        "rank-99999999999.h5",
        "../rank-00001.h5",
    ):
        (tmp_path / "run" / name).write_bytes(b"not HDF5")
    assert analyse("learning-curves", tmp_path / "run").returncode == 0


@pytest.mark.parametrize("script", ["learning-curves", "consensus"])
def test_results_are_not_written_through_a_link(script: str, tmp_path: Path) -> None:
    make_run(tmp_path / "run")
    (tmp_path / "precious").write_text("mine")
    for name in ("learning-curve.png", "consensus.png"):
        (tmp_path / "run" / name).symlink_to(tmp_path / "precious")
    done = analyse(script, tmp_path / "run")
    assert done.returncode == 2 and "is a link or not a regular file" in done.stderr
    assert (tmp_path / "precious").read_text() == "mine" and not list((tmp_path / "run").glob("*.csv"))


def test_a_conversion_is_not_written_through_a_link(tmp_path):
    make_run(tmp_path / "run")
    (tmp_path / "precious").write_text("mine")
    (tmp_path / "episodes.csv.tmp").symlink_to(tmp_path / "precious")
    assert analyse("convert", tmp_path / "run", "--to", "csv", "--out", tmp_path).returncode == 2
    assert (tmp_path / "precious").read_text() == "mine"


LOADERS = [fuzz.try_checkpoint, fuzz.try_facts, fuzz.try_config, fuzz.try_restore, fuzz.try_folder]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("loader", LOADERS)
def test_damaged_inputs_are_read_or_refused(loader: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "WAIT_S", 0.0)
    found = [loader(random.Random(f"test-{number}")) for number in range(3000)]  # type: ignore[operator]
    # Some damage is to what does not matter; most is not.
    assert set(found) <= {"read", "refused"} and found.count("refused") > 1000


@pytest.mark.slow
@pytest.mark.extended
def test_damaged_metrics_are_read_or_refused(tmp_path: Path) -> None:
    found = fuzz.try_files(1, fuzz.whole_file(tmp_path), str(tmp_path))
    kinds = [text.partition(":")[0] for text in found]
    assert set(kinds) == {"read", "refused"}, found


def test_a_damaged_heap_of_text_attributes_is_refused(tmp_path: Path) -> None:
    """HDF5 itself never returns from a heap whose free space has the size 0."""
    path = make_run(tmp_path)
    whole = path.read_bytes()
    place = fuzz.heap_sizes(whole)[0]
    path.write_bytes(whole[: place - 8] + bytes(16) + whole[place + 8 :])
    done = analyse("learning-curves", tmp_path)
    assert done.returncode == 2 and done.stderr.count("\n") == 1 and "text attributes" in done.stderr


@pytest.mark.parametrize("time_s", [np.nan, 1e300, -1e300])
def test_damaged_times_are_refused(time_s: float, tmp_path: Path) -> None:
    recorder = write_rank(tmp_path, 0, size=1)
    episode(recorder, time_s, 100, 10.0)
    recorder.close()
    with pytest.raises(reader.RunError, match="episodes has damaged times"):
        read_run(tmp_path).table("episodes")


def left_by_killed_ranks(folder: Path, ranks: int = 2) -> bytes:
    """A run of which all ranks were killed, each after 3,000 episodes; the file of its last one."""
    for rank in range(ranks):
        recorder = write_rank(folder, rank, size=ranks)
        for number in range(3000):
            episode(recorder, number + 1.0, number, rank, update=number + 1)
        recorder.flush()
        whole = rank_file(folder, rank).read_bytes()
        recorder.close()
        rank_file(folder, rank).write_bytes(whole)
    return whole


def half(whole: bytes) -> bytes:
    return whole[: len(whole) // 2]


def damaged_head(whole: bytes) -> bytes:
    return whole[:60] + bytes(byte ^ 0xFF for byte in whole[60:400]) + whole[400:]


def far_away(whole: bytes) -> bytes:
    """What goes on with the first bytes lies where no file reaches."""
    return whole[:20] + (2**64 - 2**53).to_bytes(8, "little") + whole[28:]


@pytest.mark.extended
@pytest.mark.parametrize("damage", [half, damaged_head, far_away])
def test_a_damaged_file_of_a_killed_rank_is_named_and_the_others_are_read(
    damage: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    """In its own mode for files that grow HDF5 would wait for ever for their writer to mend them."""
    path = rank_file(tmp_path, 1)
    path.write_bytes(damage(left_by_killed_ranks(tmp_path)))
    done = analyse("learning-curves", tmp_path, "--window", "1")
    assert done.returncode == 0, done.stderr
    assert len(done.stderr.splitlines()) == 1 and f"warning: {path}: cannot be read" in done.stderr
    returns = pd.read_csv(tmp_path / "learning-curve.csv")["episode_return"]
    assert (returns == 0).any()


def test_what_is_half_written_is_read_once_it_is_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, path = left_by_killed_ranks(tmp_path, ranks=1), rank_file(tmp_path, 0)
    path.write_bytes(damaged_head(whole))
    monkeypatch.setattr(reader.time, "sleep", lambda _: path.write_bytes(whole))
    assert read_run(tmp_path).rows("episodes") == 3000
