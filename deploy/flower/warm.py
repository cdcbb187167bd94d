"""Flower's programs, forked from the warm process of `hierfl flower up`.

Flower starts a process for each message to an app. The process imports Flower and usually PyTorch,
which takes seconds of processor time and some hundred megabytes. `hierfl flower up` puts programs
with the same names first in PATH, which let the warm process fork Flower's own program. If that one
does not run, they execute Flower's own program themselves.
"""

from __future__ import annotations

import sys
from pathlib import Path
from shlex import quote

from hierfl.deploy.flower.commands import script

PROGRAMS = ("flower-superexec", "flwr", "flwr-clientapp", "flwr-serverapp")

IMPORTS = (
    "flwr.cli.app", "flwr.supercore.cli", "flwr.supernode.cli", "flwr.superlink.cli",
    "flwr.app", "flwr.clientapp", "flwr.serverapp", "flwr.serverapp.strategy",
    "grpc", "httpcore", "numpy.ma", "pydantic", "yaml", "safetensors.numpy",
    "hierfl.deploy.flower.app", "hierfl.deploy.flower.edge", "hierfl.deploy.flower.submission",
)  # fmt: skip
"""Modules that the warm process imports, if they are installed."""

TORCH_IMPORTS = (
    "torch",
    "torch._dynamo",
    "hierfl.deploy.flower.cloud",
    "hierfl.deploy.flower.device",
)
"""More modules for the cloud and devices, where apps use torch; edges do not need it."""


def folder_of(home: Path) -> Path:
    """Return the folder of the replaced programs in a FLWR_HOME."""
    return home / "programs"


def write_programs(home: Path) -> Path:
    """Write programs that call the warm process, under the names of Flower's; return the folder."""
    folder = folder_of(home)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    caller = Path(__file__).with_name("warm_call.py")
    for name in PROGRAMS:
        words = [sys.executable, "-IS", str(caller), str(folder), script(name)]
        program = folder / name
        program.write_text(f'#!/bin/sh\nexec {" ".join(map(quote, words))} "$@"\n')
        program.chmod(0o700)
    return folder
