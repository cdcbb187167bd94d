"""Finds Flower's programs, and writes wrappers that start them quickly from the fork server."""

from __future__ import annotations

import sys
from pathlib import Path
from shlex import quote

WRAPPED_PROGRAMS = ("flower-superexec", "flwr", "flwr-clientapp", "flwr-serverapp")


def find_flower_program(name: str) -> str:
    """Return the path of a Flower program beside this Python, or else just its name."""
    beside = Path(sys.executable).with_name(name)
    return str(beside) if beside.exists() else name


def get_wrapper_folder(home: Path) -> Path:
    """Return the folder in FLWR_HOME with hierfl's wrappers of Flower's programs."""
    return home / "programs"


def write_program_wrappers(home: Path) -> Path:
    """Write shell scripts that start Flower's programs from the fork server; return the folder.

    Flower starts a process for each message to an app. That process imports Flower and usually
    PyTorch, which takes seconds of CPU time and some hundred megabytes. The scripts have the names
    of Flower's programs, come first in PATH, and ask the fork server, which has these imports
    loaded, to run the real program. If no fork server is running, they execute the real program
    directly.
    """
    folder = get_wrapper_folder(home)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    caller = Path(__file__).with_name("warm_call.py")
    for name in WRAPPED_PROGRAMS:
        words = [sys.executable, "-IS", str(caller), str(folder), find_flower_program(name)]
        program = folder / name
        program.write_text(f'#!/bin/sh\nexec {" ".join(map(quote, words))} "$@"\n')
        program.chmod(0o700)
    return folder
