"""The commands that a user types first after installing hierfl, and their environment."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

from tests.manual.reader import SMALL
from tests.support.apps.flower_apps import EMPTY, write_app

ROOT = Path(__file__).parents[3]

COMMANDS = """
hierfl run
hierfl docs topology
hierfl init garden --machines hosts --task reconstruction --edges 1 --devices 1 --privacy none
hierfl certs garden/topology.yaml --out garden/certs
hierfl deploy garden/topology.yaml --hosts garden/hosts.yaml --units
hierfl compose garden/topology.yaml
hierfl compare two-rooms.yaml --algorithms hier-signsgd --splits iid --seeds 1
hierfl flower run app --nodes 1
"""


def first_commands(folder: Path) -> list[str]:
    """Return the arguments of the commands; write what they need."""
    (folder / "two-rooms.yaml").write_text("edges: [{name: kitchen, devices: 2}]\n")
    write_app(folder / "app", f"{EMPTY}\nserver.main()(print)\n")
    small = shlex.join(word for key in SMALL for word in ("--set", key))
    return [
        f"{line.removeprefix('hierfl ')} {small if re.search('hierfl run|two-rooms', line) else ''}"
        for line in COMMANDS.strip().splitlines()
    ]


def first_environment(home: Path) -> dict[str, str]:
    """Return the variables of a shell whose home is empty."""
    kept = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
    places = ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "HIERFL_DATA")
    return {**kept, **dict.fromkeys(places, str(home)), "FLWR_TELEMETRY_ENABLED": "0"}
