"""Two edges with TLS and --stay, a slow and distant link between them, and Flower at both ends."""

import json
import shutil
import signal
import subprocess
import sys
import time

import pytest

from tests.support.machines.links import HUB, HUB_HOST, LinkKind, LinkNetwork, needs_links
from tests.support.waiting.events import LIMIT_S, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    needs_links,
    pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl"),
]

SITE = "site"
ROUNDS = 4

SERVER = f"""
import json, flwr as fl, numpy as np

counts = []

class Strategy(fl.server.strategy.FedAvg):
    def aggregate_fit(self, number, results, failures):
        counts.append(len(results))
        return super().aggregate_fit(number, results, failures)

strategy = Strategy(
    min_fit_clients=1, min_available_clients=1, fraction_evaluate=0,
    on_fit_config_fn=lambda number: dict(round=number),
    initial_parameters=fl.common.ndarrays_to_parameters([np.zeros(5000, "f4")]),
)
config = fl.server.ServerConfig({ROUNDS})
fl.server.start_server(server_address="127.0.0.1:8080", strategy=strategy, config=config)
json.dump(counts, open("counts.json", "w"))
"""

CLIENT = """
import os, time, flwr as fl, numpy as np

class Client(fl.client.NumPyClient):
    def fit(self, parameters, config):
        print("round", config["round"])
        while config["round"] == 2 and not os.path.exists("go"):
            time.sleep(0.1)
        return [(parameters[0] + np.sin(np.arange(5000, dtype="f4"))) / 2], 1, {}

fl.client.start_client(server_address="127.0.0.1:8080", client=Client().to_client())
"""


class EdgeNetwork(LinkNetwork):
    """The server's machine and a site."""

    def start_top(self):
        options = "--each-client --one-bit --ssl-certfile own.crt --ssl-keyfile own.key"
        return self._start_edge(HUB, f"{HUB_HOST}:9000 --server 127.0.0.1:8080 {options}")

    def start_site(self):
        options = f"127.0.0.1:8080 --server {HUB_HOST}:9000 --ssl-ca-certfile own.crt"
        self._start_edge(SITE, options)
        self.wait_for_text(SITE, "clients can connect")

    def start_run(self):
        """Return the server and its client, which stays in the second round until `finish_run`."""
        server = self.start(HUB, "server", [sys.executable, "-c", SERVER])
        client = self.start(SITE, "client", [sys.executable, "-c", CLIENT])
        self.wait_for_text("client", "round 2")
        return server, client

    def finish_run(self, processes):
        """Return the number of results in each round."""
        (self.folder / "go").touch()
        assert [process.wait(LIMIT_S) for process in processes] == [0, 0]
        return json.loads((self.folder / "counts.json").read_text())

    def wait_for_text(self, log, text, count=1):
        wait_until(lambda: (self.folder / f"{log}.log").read_text().count(text) >= count)

    def _start_edge(self, machine, options):
        command = [sys.executable, *f"-m hierfl flower edge --stay --listen {options}".split()]
        return self.start(machine, machine, command)


@pytest.fixture
def network(tmp_path):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout own.key -out own.crt -subj /CN=own"
    names = ["-addext", f"subjectAltName=IP:{HUB_HOST}"]
    subprocess.run([*command.split(), *names], cwd=tmp_path, check=True, capture_output=True)
    with EdgeNetwork(tmp_path, {SITE: LinkKind(round_trip_s=0.2, bits_per_s=1e6)}) as network:
        yield network


def test_a_waiting_site_uses_less_than_a_megabyte_a_day(network):
    network.start_top()
    network.start_site()
    network.wait_for_text(SITE, "waiting for the next run")
    before = network.count_bytes(SITE)
    started_at = time.monotonic()
    wait_until(lambda: network.count_bytes(SITE) > before + 200)  # a ping, its reply and the ACK
    daily = (network.count_bytes(SITE) - before) / (time.monotonic() - started_at) * 86400
    print(f"{daily / 1e6:.2f} MB a day")
    assert daily < 1e6
    assert network.finish_run(network.start_run()) == [1] * ROUNDS


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_restart_of_the_top_edge_costs_one_round(network, stop):
    top = network.start_top()
    network.start_site()
    run = network.start_run()
    top.send_signal(stop)
    top.wait(LIMIT_S)
    network.start_top()
    network.wait_for_text("server", "configure_fit", count=3)  # the client is still at work
    assert network.finish_run(run) == [1, 0, 1, 1]


def test_a_client_learns_that_its_server_has_gone_with_the_top_edge(network):
    top = network.start_top()
    network.start_site()
    server, _ = network.start_run()
    for process in (top, server):
        process.kill()
        process.wait(LIMIT_S)
    network.start_top()
    (network.folder / "go").touch()
    network.wait_for_text("client", "StatusCode.UNAVAILABLE")
