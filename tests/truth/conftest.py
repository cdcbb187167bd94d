from __future__ import annotations

from functools import cache

import pytest

from hierfl.config import user_modules
from hierfl.config.user_modules import iter_imported_modules
from hierfl.shipping import project_files


@cache
def list_imported_modules(text: bytes, package: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(iter_imported_modules(text, package))


@pytest.fixture
def sources_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Share the imports found in a text: with a long module, parsing is a sixth of a short run."""
    for module in (user_modules, project_files):
        monkeypatch.setattr(module, "iter_imported_modules", list_imported_modules)
