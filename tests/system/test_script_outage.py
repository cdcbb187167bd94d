"""Clients and edges of scripts keep their round while all packets are lost, as in Flower."""

import subprocess
import sys

import pytest

from tests.support.machines.links import needs_links
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import LIMIT_S

OUTAGE_S = 45  # longer than a heartbeat and the server's timeout for unacknowledged bytes

SCRIPT = f"""
import os, signal, subprocess, threading, time
import flwr, numpy as np
import hierfl.flower as fl
from hierfl.process.ports import wait_until_listening
from tests.support.nodes.harness import command
from tests.support.waiting.daemon_threads import call_in_thread

def set_link(state):
    subprocess.run(["ip", "link", "set", "lo", state], check=True)

class Client(flwr.client.NumPyClient):
    def fit(self, parameters, config):
        all_train.wait()
        link_is_down.wait()
        return parameters, 1, dict()

def serve(library, port, clients):
    strategy = flwr.server.strategy.FedAvg(
        min_fit_clients=clients, min_available_clients=clients, fraction_evaluate=0,
        initial_parameters=flwr.common.ndarrays_to_parameters([np.zeros(3)]),
        fit_metrics_aggregation_fn=lambda results: dict(count=len(results)),
    )
    history = library.server.start_server(server_address=HOST % port, strategy=strategy)
    assert history.metrics_distributed_fit == dict(count=[(1, clients)])

HOST = "127.0.0.1:%d"
EDGES = [(3, 1), (4, 2, "--edge-rounds=1"), (5, 2, "--each-client")]
CLIENTS = [(fl, 1), (flwr, 1), (flwr, 2), (fl, 3), (flwr, 4), (fl, 5)]
all_train = threading.Barrier(len(CLIENTS) + 1)
link_is_down = threading.Event()
signal.signal = lambda *_: None
set_link("up")
servers = [call_in_thread(serve, library=a, port=b, clients=3) for a, b in [(fl, 1), (flwr, 2)]]
for port, parent, *options in EDGES:
    addresses = "--listen", HOST % port, "--server", HOST % parent
    subprocess.Popen(command("flower", "edge", *addresses, *options))
for library, port in CLIENTS:
    wait_until_listening("127.0.0.1", port)
    client = Client().to_client()
    call_in_thread(library.client.start_client, server_address=HOST % port, client=client)
all_train.wait()
time.sleep(1)  # for TCP's delayed acknowledgements of the instructions
set_link("down")
link_is_down.set()
time.sleep({OUTAGE_S})
set_link("up")
os._exit(any(server.exception() for server in servers))
"""


@needs_links
@pytest.mark.system
@pytest.mark.slow
def test_results_that_are_sent_during_an_outage_arrive() -> None:
    command = [
        "unshare",
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        sys.executable,
        "-c",
        SCRIPT,
    ]
    subprocess.run(command, env=ENVIRONMENT, timeout=OUTAGE_S + LIMIT_S, check=True)
