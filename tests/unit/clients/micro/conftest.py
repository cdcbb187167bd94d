from pathlib import Path

import pytest

from tests.support.boards.c_boards import SANITIZERS, compile_library


@pytest.fixture(autouse=True)
def flash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, in which the client keeps its files."""
    folder = tmp_path / "flash"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture(scope="session")
def sanitized_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The C library's object file, with the sanitizers for addresses and undefined behaviour."""
    return compile_library(tmp_path_factory.mktemp("sanitized") / "hierfl.o", *SANITIZERS)
