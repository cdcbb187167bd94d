from __future__ import annotations

import os
from contextlib import ExitStack
from functools import cache

import pytest

from hierfl.config import user_modules
from hierfl.config.user_modules import iter_imported_modules
from hierfl.shipping import project_files
from tests.truth.federation import Launchers
from tests.truth.seeded_noise import PROCESS_FOLDER, seed_noise


@cache
def list_imported_modules(text: bytes, package: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(iter_imported_modules(text, package))


@pytest.fixture
def sources_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Share the imports found in a text: with a long module, parsing is a sixth of a short run."""
    for module in (user_modules, project_files):
        monkeypatch.setattr(module, "iter_imported_modules", list_imported_modules)


@pytest.fixture(scope="module")
def launchers():
    with ExitStack() as stack:
        yield Launchers(stack)


@pytest.fixture
def isolate_runs(tmp_path, monkeypatch):
    """Keep an encoder's vectors out of the user's cache, seed noise, do not wait for the disk."""
    seed_noise(monkeypatch)
    monkeypatch.setenv("PYTHONPATH", str(PROCESS_FOLDER), prepend=os.pathsep)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
