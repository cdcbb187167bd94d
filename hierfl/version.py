"""The version of hierfl."""

from __future__ import annotations

import tomllib
from functools import cache
from importlib.metadata import version
from typing import Any

from hierfl.package_paths import SOURCE_DIR


@cache
def read_own_project() -> dict[str, Any]:
    """Return the table `project` of hierfl's pyproject.toml; {} without that file.

    A Flower app may bundle this package next to its own pyproject.toml, so the name is checked.
    """
    file = SOURCE_DIR / "pyproject.toml"
    if file.is_file():
        project = tomllib.loads(file.read_text(encoding="utf-8")).get("project", {})
        if project.get("name") == "hierfl":
            return dict(project)
    return {}


__version__: str = read_own_project().get("version") or version("hierfl")
