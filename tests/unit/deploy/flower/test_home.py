"""Flower's folder on this machine."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from hierfl.deploy.flower.home import get_flower_home


@pytest.mark.parametrize("is_empty", [False, True], ids=["unset", "empty"])
def test_without_flwr_home_flowers_folder_is_in_the_users_home(
    is_empty: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("FLWR_HOME", "")
    if not is_empty:
        monkeypatch.delenv("FLWR_HOME")
    for name in ("HOME", "USERPROFILE"):  # the second is the name on Windows
        monkeypatch.setenv(name, str(tmp_path))
    assert get_flower_home() == tmp_path / ".flwr"


def test_with_flwr_home_the_user_needs_no_home(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A service may have none."""
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setattr(Path, "home", Mock(side_effect=RuntimeError("no home directory")))
    assert get_flower_home() == tmp_path
