"""Checkpoints: what is read is what was written, or nothing."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import replace
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from hierfl.checkpoint.state import Checkpoint, JsonValue, read_checkpoint, serialize_checkpoint
from hierfl.checkpoint.store import CheckpointStore, RunCheckpoints
from hierfl.errors import (
    CheckpointError,
    CheckpointMismatchError,
    IncompatibleReleaseError,
    PayloadError,
)

NAMES = st.text(st.characters(codec="utf-8"), min_size=1, max_size=9)
ARRAYS = st.dictionaries(
    NAMES.filter(lambda name: name != "__metadata__"),
    st.sampled_from([np.float32, np.uint8, np.int64]).flatmap(
        lambda dtype: arrays.arrays(dtype, arrays.array_shapes(min_dims=0, min_side=0))
    ),
    max_size=3,
)
FACTS = st.dictionaries(
    NAMES,
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | NAMES,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
        max_leaves=5,
    ),
    max_size=3,
)
STATE = Checkpoint("run", 4, {"w": np.arange(3, dtype=np.float32)}, {"lr": 7})


@pytest.mark.medium
@given(NAMES, st.integers(0, 10**9), ARRAYS, FACTS)
def test_a_written_checkpoint_is_read_back(run, round_, arrays, facts) -> None:  # type: ignore[no-untyped-def]
    with TemporaryDirectory() as folder:
        files = RunCheckpoints(Path(folder), "node")
        files.write(Checkpoint(run, round_, arrays, facts))
        read = files.read_last()
    assert read is not None
    assert (read.run, read.round, read.values) == (run, round_, json.loads(json.dumps(facts)))
    assert read.arrays.keys() == arrays.keys()
    for name, array in arrays.items():
        assert read.arrays[name].dtype == array.dtype and read.arrays[name].shape == array.shape
        assert read.arrays[name].tobytes() == array.tobytes()


def test_every_flipped_bit_and_every_cut_is_found() -> None:
    data = b"".join(serialize_checkpoint(STATE))
    for at in range(len(data)):
        with pytest.raises(CheckpointError):
            read_checkpoint(BytesIO(data[:at]))
        for bit in range(8):
            damaged = bytearray(data)
            damaged[at] ^= 1 << bit
            other = at == 18 and damaged[18:19] in b"12356789"  # the number of a format
            with pytest.raises(
                IncompatibleReleaseError if other else CheckpointError, match=r"written|damaged"
            ):
                read_checkpoint(BytesIO(damaged))
    with pytest.raises(CheckpointError):
        read_checkpoint(BytesIO(data + b"\0"))


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def test_the_last_two_are_kept(tmp_path: Path) -> None:
    files, other = RunCheckpoints(tmp_path, "east"), RunCheckpoints(tmp_path, "east-1")
    other.write(STATE)
    for round_ in range(1, 6):
        files.write(replace(STATE, round=round_))
        assert files.list_rounds() == [round_ - 1, round_][-min(round_, 2) :]
    assert names(tmp_path) == ["east-1.4.state", "east.4.state", "east.5.state"]


def test_going_back_drops_what_comes_after(tmp_path: Path) -> None:
    files = RunCheckpoints(tmp_path, "east")
    for round_ in (4, 5, 4):
        files.write(replace(STATE, round=round_))
    assert files.list_rounds() == [4]


def test_the_last_whole_one_is_read_and_the_damaged_one_stays(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = RunCheckpoints(tmp_path, "east")
    for round_ in (3, 4):
        files.write(replace(STATE, round=round_))
    newest = tmp_path / "east.4.state"
    newest.write_bytes(newest.read_bytes()[:-1])
    last = files.read_last()
    assert last is not None and last.round == 3
    assert files.read(4) is None and files.list_rounds() == [3, 4]
    assert (
        f"cannot use {newest}: the checkpoint is damaged (its checksum is wrong)" in caplog.messages
    )
    files.write(STATE)
    assert files.read_last() is not None and files.list_rounds() == [3, 4]


def test_a_file_under_another_s_name_is_of_no_use(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = RunCheckpoints(tmp_path, "east")
    files.write(STATE)
    (tmp_path / "east.4.state").rename(tmp_path / "east.5.state")
    assert files.read_last() is None
    assert "the checkpoint belongs to round 4" in caplog.text
    (tmp_path / "east.5.state").rename(tmp_path / "west.4.state")
    assert RunCheckpoints(tmp_path, "west").read_last() is None
    assert "the checkpoint belongs to east" in caplog.text


def test_a_write_that_was_cut_off_is_ignored_and_does_not_stay(tmp_path: Path) -> None:
    files = RunCheckpoints(tmp_path, "east")
    files.write(STATE)
    part = tmp_path / "east.part"
    part.write_bytes(b"".join(serialize_checkpoint(replace(STATE, round=5)))[:50])
    assert files.list_rounds() == [4] and files.read_last() is not None
    files.write(replace(STATE, round=5))
    assert names(tmp_path) == ["east.4.state", "east.5.state"]
    part.write_bytes(b"cut off")
    files.mark_finished()
    files.remove_finished()
    assert not tmp_path.exists()


# -- runs -----------------------------------------------------------------------------------------

CONFIG: dict[str, JsonValue] = {"seed": 1, "algorithm": {"lr": 0.1}}


def wrote(folder: Path, name: str, run: str) -> RunCheckpoints:
    files = CheckpointStore(folder, name, CONFIG).join_run(run)
    files.write(replace(STATE, run=run))
    return files


def test_another_run_s_state_stays(tmp_path: Path) -> None:
    first = wrote(tmp_path, "east", "one")
    second = wrote(tmp_path, "east", "two")
    assert first.read_last() is not None and second.read_last() is not None
    again = CheckpointStore(tmp_path, "east").join_run("one").read_last()
    assert again is not None and (again.run, again.config) == ("one", CONFIG)


def test_a_finished_run_is_removed_when_the_node_joins_another(tmp_path: Path) -> None:
    first, other = wrote(tmp_path, "east", "one"), wrote(tmp_path, "east.1", "one")
    first.mark_finished()
    assert first.read_last() is not None, "its parent may yet have to go on with it"
    wrote(tmp_path, "east", "two")
    assert first.read_last() is None and other.read_last() is not None
    other.mark_finished()
    wrote(tmp_path, "east.1", "two")
    assert names(tmp_path) == ["two"]


def test_a_run_that_goes_on_after_all_is_not_finished(tmp_path: Path) -> None:
    first = wrote(tmp_path, "east", "one")
    first.mark_finished()
    wrote(tmp_path, "east", "one")
    wrote(tmp_path, "east", "two")
    assert first.read_last() is not None


def test_a_finished_run_is_over_for_its_configuration(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path, "east", CONFIG)
    assert not store.is_last_run_finished()
    files = wrote(tmp_path, "east", "one")
    assert not store.is_last_run_finished()
    files.mark_finished()
    assert store.is_last_run_finished()
    assert not CheckpointStore(tmp_path, "east", {"seed": 2}).is_last_run_finished()


def test_the_current_run_is_the_last_that_is_whole(tmp_path: Path) -> None:
    store = CheckpointStore(tmp_path, "cloud")
    assert store.find_current_run() is None and store.list_runs() == []
    for when, run in enumerate(("b", "a", "c")):
        wrote(tmp_path, "cloud", run)
        os.utime(tmp_path / run / "cloud.4.state", (when, when))
    (tmp_path / "c" / "cloud.4.state").write_bytes(b"")
    os.utime(tmp_path / "c" / "cloud.4.state", (9, 9))
    assert store.list_runs() == ["c", "a", "b"] and store.find_current_run() == "a"
    store.open_run("a").mark_damaged()
    assert store.find_current_run() == "b" and names(tmp_path / "a") == ["cloud.4.damaged"]


@pytest.mark.parametrize("run", ["", ".", "..", "../east", "a/b", "/etc", "x" * 65, "a\n", "ä"])
def test_a_run_s_identifier_is_no_way_out_of_the_folder(run: str, tmp_path: Path) -> None:
    with pytest.raises(PayloadError, match="as a run's identifier"):
        CheckpointStore(tmp_path, "east").join_run(run)


def test_a_file_of_another_run_is_of_no_use(tmp_path: Path) -> None:
    files = wrote(tmp_path, "east", "one")
    (tmp_path / "one" / "east.5.state").write_bytes(
        b"".join(serialize_checkpoint(replace(STATE, run="two", round=5)))
    )
    last = files.read_last()
    assert last is not None and last.round == 4 and files.list_valid_rounds() == [4]


def test_only_the_owner_can_read_checkpoints(tmp_path: Path) -> None:
    wrote(tmp_path / "state", "east", "one")
    assert (tmp_path / "state" / "one").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "state" / "one" / "east.4.state").stat().st_mode & 0o777 == 0o600


# -- what is no file, and what is not what a node needs -------------------------------------------


@pytest.mark.parametrize("name", ["east.5.state", "east.part"])
@pytest.mark.parametrize("make", [Path.mkdir, os.mkfifo, lambda path: path.symlink_to("/dev/full")])
def test_a_path_that_is_no_regular_file_does_not_block(make, name: str, tmp_path: Path) -> None:  # type: ignore[no-untyped-def]
    files = RunCheckpoints(tmp_path, "east")
    files.write(STATE)
    make(tmp_path / name)
    last = files.read_last()
    assert last is not None and last.round == 4
    for round_ in (4, 5):  # the round is redone first
        files.write(replace(STATE, round=round_))
    assert files.list_valid_rounds() == [4, 5]


def test_missing_or_mistyped_entries_of_a_checkpoint_are_refused() -> None:
    kept = Checkpoint("run", 4, {"w": np.zeros(3, np.float32)}, {"lr": 7, "on": True, "n": [1, 2]})
    assert kept.get_array("w", np.float32, (3,)).shape == (3,) and kept.get_int_list("n") == [1, 2]
    wrong: list[Callable[[], object]] = [
        lambda: kept.get_array("v", np.float32),
        lambda: kept.get_array("w", np.float32, (2,)),
        lambda: kept.get_array("w", np.uint8),
        lambda: kept.get_value("on", int),
        lambda: kept.get_value("lr", bool),
        lambda: kept.get_value("none", int),
        lambda: kept.get_int_list("lr"),
        lambda: kept.get_algorithm_state({"m": np.zeros(3)}),
        lambda: replace(kept, values={"n": [1, None]}).get_int_list("n"),
    ]
    for ask in wrong:
        with pytest.raises(CheckpointError, match=r"checkpoint('s value|'s array| has no array)"):
            ask()


def test_only_a_damaged_checkpoint_gives_way_to_the_one_before(tmp_path: Path) -> None:
    files = RunCheckpoints(tmp_path, "east")
    for round_ in (4, 5):
        files.write(replace(STATE, round=round_))

    def unpack(kept: Checkpoint) -> int:
        if kept.round == 5:
            kept.get_value("none", int)
        return kept.round

    with pytest.raises(CheckpointMismatchError, match=r"east\.5\.state.*'none'"):
        files.restore_last(unpack)
    files.get_path(5).write_bytes(b"damaged")
    assert files.restore_last(unpack) == 4
    assert files.restore(5, unpack) is None


def test_a_failed_write_keeps_the_last_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = RunCheckpoints(tmp_path, "east")
    files.write(STATE)

    def full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    monkeypatch.setattr("hierfl.process.retry.RETRY_TIMEOUT_S", 0.0)
    with pytest.raises(CheckpointError, match=r"cannot write .*east\.5\.state: No space left") as e:
        files.write(replace(STATE, round=5))
    assert e.value.hint is not None and "last valid checkpoint is kept" in e.value.hint
    assert names(tmp_path) == ["east.4.state"]
    last = files.read_last()
    assert last is not None and last.round == 4


def test_there_is_none_in_no_folder(tmp_path: Path) -> None:
    files = RunCheckpoints(tmp_path / "none", "east")
    assert files.read_last() is None and files.read(1) is None and files.list_rounds() == []
    files.mark_finished()
    files.remove_finished()
