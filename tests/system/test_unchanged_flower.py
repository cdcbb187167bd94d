"""Real clients and servers of several Flower releases, each in an environment without hierfl."""

import csv
import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from hierfl.process.ports import PortReservations, wait_until_listening
from tests.support.nodes.harness import ENVIRONMENT
from tests.support.waiting.events import LIMIT_S

pytestmark = [pytest.mark.system, pytest.mark.slow]

PYTHONS = {"1.0.0": "3.8", "1.9.0": "3.10", "1.42.0": "3.11"}
"""A version of Python for each release of Flower."""

CLIENT = """
import importlib, sys
import numpy as np

fl = importlib.import_module(sys.argv[1])
number = int(sys.argv[3])
target = np.random.RandomState(number).normal(size=20000).astype("f4")

class Client(fl.client.NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(20000, "f4"), np.array(0)]

    def fit(self, parameters, config):
        weights, steps = parameters
        weights = weights + np.float32(config["rate"]) * (target - weights)
        return [weights, np.array(steps + number)], number, {"number": number, "site": "a"}

    def evaluate(self, parameters, config):
        loss = float(np.mean((parameters[0] - target) ** 2))
        return loss, number, {"steps": float(parameters[1])}

tls = {"root_certificates": open("own.crt", "rb").read()} if sys.argv[4:] else {}
fl.client.start_numpy_client(server_address=sys.argv[2], client=Client(), **tls)
"""

SERVER = """
import hashlib, importlib, json, sys

fl = importlib.import_module(sys.argv[1])
count = int(sys.argv[3])
options = {"one_bit": True} if "one_bit" in sys.argv else {}
if "tls" in sys.argv:
    options["certificates"] = tuple(open("own." + x, "rb").read() for x in ("crt", "crt", "key"))
found = {}

def average(key):
    def aggregate(results):
        found["examples"] = sum(n for n, _ in results)
        found[key] = sum(n * metrics[key] for n, metrics in results) / found["examples"]
        return {}
    return aggregate

strategy = fl.server.strategy.FedAvg(
    min_fit_clients=count, min_evaluate_clients=count, min_available_clients=count,
    on_fit_config_fn=lambda _: {"rate": 0.5}, fit_metrics_aggregation_fn=average("number"),
    evaluate_metrics_aggregation_fn=average("steps"),
)
strategy.inplace = False  # or Flower rounds the weights of integer arrays to 0
if "digest" in sys.argv:
    def aggregate_fit(number, results, failures, aggregate=strategy.aggregate_fit):
        results.sort(key=lambda pair: pair[1].num_examples)  # Flower's order is random
        data = b"".join(b"".join(result.parameters.tensors) for _, result in results)
        found["round %d" % number] = hashlib.sha256(data).hexdigest()
        return aggregate(number, results, failures)
    strategy.aggregate_fit = aggregate_fit
history = fl.server.start_server(
    server_address=sys.argv[2], config=fl.server.ServerConfig(3), strategy=strategy, **options
)
found["loss"] = history.losses_distributed[-1][1]
json.dump(found, open("result.json", "w"))
"""


def compute_result(numbers):
    """Return what the server finds after three rounds of FedAvg with these clients."""
    targets = np.array([np.random.RandomState(n).normal(size=20000) for n in numbers])
    weights = (1 - 0.5**3) * np.average(targets, 0, numbers)
    number = np.average(numbers, weights=numbers)
    loss = np.average(((weights - targets) ** 2).mean(1), weights=numbers)
    return {"examples": sum(numbers), "number": number, "steps": 3 * number, "loss": loss}


@pytest.fixture(scope="session")
def find_python(tmp_path_factory):
    """Return a function that gives the Python of an environment with one release of Flower."""

    @cache
    def make_environment(release):
        version = PYTHONS[release]
        pyenv = Path(os.environ.get("PYENV_ROOT", "~/.pyenv")).expanduser()
        base = next(pyenv.glob(f"versions/{version}.*/bin/python"), version)
        folder = tmp_path_factory.mktemp(f"flwr-{release}")
        for arguments in (
            ["venv", "--no-python-downloads", "--python", base, folder],
            ["pip", "install", "--python", folder, f"flwr=={release}"],
        ):
            command = [sys.executable, "-m", "uv", *arguments]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                pytest.skip(f"no environment for Flower {release}: {done.stderr[-300:]}")
        return folder / "bin" / "python"

    return make_environment


class Federation(ExitStack):
    """Starts the processes of a test. A `release` is one of Flower's, or "hierfl"."""

    def __init__(self, folder, find_python):
        super().__init__()
        self._folder = folder
        self._find_python = find_python
        self._ports = self.enter_context(PortReservations())
        self._processes = []
        (folder / "client.py").write_text(CLIENT)
        (folder / "server.py").write_text(SERVER)

    def make_certificate(self):
        if not shutil.which("openssl"):
            pytest.skip("needs openssl")
        command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout own.key -out own.crt"
        subject = ["-subj", "/CN=own", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run([*command.split(), *subject], cwd=self._folder, check=True)

    def reserve_address(self):
        return self._ports.reserve_port("", "127.0.0.1:0")

    def start_server(self, release, address, arguments):
        self._start_script(release, "server.py", f"{address} {arguments}")
        wait_until_listening("127.0.0.1", int(address.rpartition(":")[2]))

    def start_edge(self, server, options=""):
        """Return the address of a new edge."""
        address = self.reserve_address()
        command = f"-m hierfl flower edge --listen {address} --server {server} {options}"
        self._start(sys.executable, command, ENVIRONMENT)
        if "--stay" in options:
            self._processes.pop()
        wait_until_listening("127.0.0.1", int(address.rpartition(":")[2]))
        return address

    def start_client(self, release, address, arguments):
        self._start_script(release, "client.py", f"{address} {arguments}")

    def finish(self):
        """Return the server's result and all outputs, once all have ended without an error."""
        outputs = ""
        for process in self._processes:
            output, _ = process.communicate(timeout=LIMIT_S)
            assert process.returncode == 0 and "Traceback" not in output, output
            outputs += output
        self._processes.clear()
        return json.loads((self._folder / "result.json").read_text()), outputs

    def _start_script(self, release, script, arguments):
        if release == "hierfl":
            self._start(sys.executable, f"{script} hierfl.flower {arguments}", ENVIRONMENT)
        else:
            environment = {**ENVIRONMENT, "PYTHONPATH": ""}
            self._start(self._find_python(release), f"{script} flwr {arguments}", environment)

    def _start(self, python, arguments, environment):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [python, *arguments.split()]
        process = subprocess.Popen(command, cwd=self._folder, env=environment, **pipes)
        self.callback(self.enter_context(process).kill)
        self._processes.append(process)


@pytest.fixture
def federation(tmp_path, find_python):
    with Federation(tmp_path, find_python) as federation:
        yield federation


def test_unchanged_clients_join_beside_ours_with_tls_and_compression(federation):
    federation.make_certificate()
    server = federation.reserve_address()
    federation.start_server("hierfl", server, "5 tls one_bit")
    tls = "--ssl-ca-certfile own.crt --ssl-certfile own.crt --ssl-keyfile own.key"
    edge = federation.start_edge(server, tls)
    for number, release in enumerate([*PYTHONS, "hierfl"], start=1):
        federation.start_client(release, edge, f"{number} tls")
    federation.start_client("1.0.0", server, "5 tls")
    result, outputs = federation.finish()
    assert result == pytest.approx(compute_result([1, 2, 3, 4, 5]), rel=0.03)
    assert "bits per coordinate" in outputs


def test_unchanged_clients_wait_at_an_edge_whose_server_starts_later(federation):
    server = federation.reserve_address()
    edge = federation.start_edge(server)
    federation.start_client("1.0.0", edge, "1")
    federation.start_client("1.9.0", edge, "2")
    federation.start_server("hierfl", server, "2")
    result, outputs = federation.finish()
    assert result == pytest.approx(compute_result([1, 2]), rel=1e-5)
    assert "is hierfl's" in outputs


@pytest.mark.parametrize("release", ["1.0.0", "1.42.0", "1.9.0"])
def test_an_edge_is_one_client_of_an_unchanged_server(federation, release):
    federation.make_certificate()
    server = federation.reserve_address()
    federation.start_server(release, server, "2 tls")
    edge = federation.start_edge(
        server, "--ssl-ca-certfile own.crt --min-clients 2 --edge-rounds 1"
    )
    federation.start_client("1.0.0", edge, "1")
    federation.start_client("1.9.0", edge, "2")
    federation.start_client("1.9.0", server, "3 tls")
    result, outputs = federation.finish()
    assert result == pytest.approx(compute_result([1, 2, 3]), rel=1e-5)
    assert "as one Flower client" in outputs


@pytest.mark.slow(cases=3)
@pytest.mark.parametrize("release", PYTHONS)
def test_a_server_that_sees_each_client_gets_the_same_bits_as_without_edges(federation, release):
    results = []
    for has_edges in (False, True):
        server = federation.reserve_address()
        federation.start_server(release, server, "3 digest")
        top = federation.start_edge(server) if has_edges else server
        site = federation.start_edge(top) if has_edges else server
        federation.start_client("1.0.0", site, "1")
        federation.start_client("1.9.0", site, "2")
        federation.start_client(release, top, "3")
        results.append(federation.finish()[0])
    assert results[0] == results[1] and "round 3" in results[0]


def test_edges_that_stay_write_a_table_for_each_run(federation, tmp_path):
    server = federation.reserve_address()
    top = federation.start_edge(server, "--each-client --one-bit --nodes-csv nodes.csv --stay")
    site = federation.start_edge(top, "--stay")
    for numbers in ([1, 2], [3]):
        federation.start_server("1.9.0", server, len(numbers))
        for number in numbers:
            federation.start_client("1.9.0", site, number)
        # After three rounds, a lone client's rounding noise still adds 0.004 to its loss of 0.015.
        expected = pytest.approx(compute_result(numbers), rel=0.03, abs=0.006)
        assert federation.finish()[0] == expected
    for name, clients in (("nodes.csv", 2), ("nodes-2.csv", 1)):
        rows = csv.DictReader((tmp_path / name).read_text().splitlines())
        last = [row for row in rows if (row["round"], row["phase"]) == ("3", "train")]
        assert [row["role"] for row in last] == ["cloud", "edge", *["device"] * clients]
        assert int(last[1]["bytes_up"]) < 4 * 20000 < int(last[2]["bytes_up"])


def test_links_below_an_unchanged_server_have_tls_and_compression(federation):
    federation.make_certificate()
    server = federation.reserve_address()
    federation.start_server("1.9.0", server, "3 tls")
    tls = "--ssl-ca-certfile own.crt --ssl-certfile own.crt --ssl-keyfile own.key"
    top = federation.start_edge(server, f"{tls} --each-client --one-bit --exact-array 7")
    site = federation.start_edge(top, tls)
    for number, release in enumerate(["1.0.0", "1.9.0", "hierfl"], start=1):
        federation.start_client(release, site, f"{number} tls")
    result, outputs = federation.finish()
    assert result == pytest.approx(compute_result([1, 2, 3]), rel=0.03)
    assert "bits per coordinate" in outputs
    assert "no message has had an array 7" in outputs
