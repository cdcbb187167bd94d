"""The server of a script notices a client whose machine has gone, long before its rare pings do."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.machines.links import needs_links
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import LIMIT_S

SCRIPT = """
import os, subprocess, threading, time
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.flower.link.voting_client import LinkClient
from flwr.clientapp import ClientApp

subprocess.run("ip link set lo up".split(), check=True)
grid = OpenGrid("127.0.0.1:0")
client = LinkClient(grid.link.open(), "client-7", ClientApp())
threading.Thread(target=client.serve, daemon=True).start()
while grid.get_node_ids() != [7]:
    time.sleep(0.1)
subprocess.run("ip link set lo down".split(), check=True)
while grid.get_node_ids():
    time.sleep(0.1)
os._exit(0)
"""


@needs_links
@pytest.mark.system
@pytest.mark.slow
def test_a_client_whose_packets_stop_while_it_is_idle_is_dropped() -> None:
    command = ["unshare", "--net", sys.executable, "-c", SCRIPT]
    subprocess.run(command, env=ENVIRONMENT, timeout=LIMIT_S, check=True)
