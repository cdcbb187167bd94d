"""Writes a Flower app that has an edge tier."""

from __future__ import annotations

from pathlib import Path

from tests.support.apps.flower_apps import EMPTY, write_app

CLIENT = 'clientapp = "app_parts:client"'


def write(folder: Path, table: str | None) -> Path:
    """An app whose ClientApp is the edge tier's."""
    app = write_app(folder / "app", EMPTY)
    file = app / "pyproject.toml"
    text = file.read_text()
    if table is not None:
        text += f"\n[tool.hierfl]\n{table}\n"
    file.write_text(text)
    return app
