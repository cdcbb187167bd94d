"""A folder is replaced as a whole, and its content is synced first."""

import os

import pytest

from hierfl.process import replace_file


@pytest.mark.parametrize("can_exchange", [True, False])
def test_new_files_are_synced_while_the_old_ones_are_in_place(can_exchange, tmp_path, monkeypatch):
    for name in ("old", "new"):
        (tmp_path / name / "inner").mkdir(parents=True)
        (tmp_path / name / "inner/file").write_text(name)
    file = tmp_path / "old/inner/file"
    seen = {}
    monkeypatch.setattr(
        os, "fsync", lambda fd: seen.update({os.fstat(fd).st_ino: file.read_text()})
    )
    if not can_exchange:
        monkeypatch.setattr(replace_file, "_exchange_paths", lambda *paths: False)
    replace_file.replace_folder(tmp_path / "old", tmp_path / "new")
    assert file.read_text() == "new" and seen[file.stat().st_ino] == "old"
    assert [path.name for path in tmp_path.iterdir()] == ["old"]


def test_a_folder_that_was_moved_aside_comes_back(tmp_path):
    (tmp_path / "model.former").mkdir()
    replace_file.restore_folder(tmp_path / "model")
    assert (tmp_path / "model").is_dir()
