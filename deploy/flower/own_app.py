"""Writes hierfl's own Flower app, which consists of a pyproject.toml, into FLWR_HOME."""

from __future__ import annotations

import re
from pathlib import Path

from hierfl.package_paths import SOURCE_DIR

PYPROJECT_HEADER = """\
# The Flower app of hierfl, written by `hierfl flower up`. To add own modules, copy this folder.
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "hierfl-app"
version = "1.0.0"
license = "Apache-2.0"

"""


def write_hierfl_app(home: Path) -> Path:
    """Write hierfl's own app into a FLWR_HOME, for machines that have hierfl; return its folder.

    The app is only a pyproject.toml. `flwr run` reads all files below an app's folder, which takes
    seconds in a clone of the repository with an environment in it.
    """
    folder = home / "app"
    folder.mkdir(exist_ok=True)
    hierfl_pyproject = (SOURCE_DIR / "pyproject.toml").read_text(encoding="utf-8")
    # The tables are copied as text, because parsing them would lose their comments.
    sections = re.split(r"^(?=\[)", hierfl_pyproject, flags=re.MULTILINE)
    text = PYPROJECT_HEADER + "".join(
        table for table in sections if table.startswith("[tool.flwr.")
    )
    text = re.sub(r"(?m)^fab-exclude = .*\n", "", text)  # a user's copy may need other files
    (folder / "pyproject.toml").write_text(text, encoding="utf-8")
    return folder
