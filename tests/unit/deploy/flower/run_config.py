"""The default run configuration of hierfl's own Flower app, as Flower passes it on."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import hierfl

PYPROJECT = tomllib.loads((Path(hierfl.__file__).parents[1] / "pyproject.toml").read_text())


def flat(tree: dict[str, Any], path: str = "") -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in tree.items():
        found |= flat(value, f"{path}{key}.") if isinstance(value, dict) else {path + key: value}
    return found


RUN_CONFIG = flat(PYPROJECT["tool"]["flwr"]["app"]["config"])
