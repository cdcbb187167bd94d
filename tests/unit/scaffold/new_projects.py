"""Makes projects with `hierfl init`, and runs commands in them."""

from __future__ import annotations

from pathlib import Path

import pytest

from hierfl.cli import main


def run(*arguments: str) -> int:
    with pytest.raises(SystemExit) as end:
        main(arguments)
    assert isinstance(end.value.code, int)
    return end.value.code


def made(monkeypatch: pytest.MonkeyPatch, *options: str) -> Path:
    """Make a project and enter its folder."""
    assert run("init", "garden", *options) == 0
    monkeypatch.chdir("garden")
    return Path.cwd()
