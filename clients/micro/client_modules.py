"""Copies and imports the modules of the boards' client, which are in the folder `board`.

They import each other by their plain names, as they must on a board. They are small, because
MicroPython holds the syntax tree of a whole file, which takes five times the memory of its code.
"""

from __future__ import annotations

import importlib
import shutil
import sys
from pathlib import Path
from types import ModuleType

CLIENT_FOLDER = Path(__file__).with_name("board")


def write_client(folder: Path) -> None:
    """Copy the client's modules into a folder."""
    for file in CLIENT_FOLDER.glob("hierfl_*.py"):
        shutil.copyfile(file, folder / file.name)


def import_client_module(name: str) -> ModuleType:
    """Return a module of the client, such as hierfl_micro, for use in this process."""
    if str(CLIENT_FOLDER) not in sys.path:  # it stays, since the client imports some modules later
        sys.path.append(str(CLIENT_FOLDER))
    return importlib.import_module(name)
