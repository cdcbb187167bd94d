"""Scripts with `import hierfl.flower as fl`, beside the same scripts with `import flwr as fl`."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import product

import pytest

import hierfl.flower as fl
from hierfl.errors import ConfigError
from hierfl.flower.scripts.endpoints import make_server_tls
from hierfl.process.ports import PortReservations, wait_until_listening
from hierfl.runs.node_table import read_node_table
from tests.support.flower.example_scripts import EXAMPLE, finish
from tests.support.nodes.harness import ENVIRONMENT


class Scripts(ExitStack):
    """A copy of the example whose scripts use hierfl, and the processes that a test starts."""

    def __init__(self, folder):
        super().__init__()
        self.folder = shutil.copytree(EXAMPLE, folder)
        for file in ("server.py", "client.py"):
            self.edit(file, "import flwr as", "import hierfl.flower as")
        self.edit("server.py", "config=config", "config=config, one_bit=True")
        ports = self.enter_context(PortReservations())
        self.server, self.edge = (ports.reserve_port("", "127.0.0.1:0") for _ in range(2))

    def edit(self, file, old, new):
        text = (self.folder / file).read_text()
        assert old in text
        (self.folder / file).write_text(text.replace(old, new))

    def start(self, arguments, stdin=None):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [sys.executable, *arguments.split()]
        process = subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT, stdin=stdin, **pipes)
        self.callback(self.enter_context(process).kill)
        return process

    def start_edge(self, options=""):
        addresses = f"--listen {self.edge} --server {self.server}"
        return self.start(f"-m hierfl flower edge {addresses} {options}")

    def train(self, *others):
        """Return the server's output and its last loss."""
        server = self.start(f"server.py {self.server}")
        wait_until_listening("127.0.0.1", int(self.server.rpartition(":")[2]))
        clients = [
            self.start(f"client.py {self.edge if others else self.server} {n}") for n in "01"
        ]
        output, *_ = map(finish, [server, *clients, *others])
        return output, float(output.split()[-1])


@pytest.fixture
def scripts(tmp_path):
    with Scripts(tmp_path / "scripts") as scripts:
        yield scripts


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.cold_start  # the scripts import Flower and hierfl in their own order
def test_with_an_edge_scripts_have_flowers_result(scripts):
    output, one_bit = scripts.train(scripts.start_edge())
    assert "the edges average" in output and "bits per coordinate" in output
    scripts.edit("server.py", ", one_bit=True", "")
    output, exact = scripts.train(scripts.start_edge())
    assert "the edges average" in output and "Traceback" not in output
    for file in ("server.py", "client.py"):
        scripts.edit(file, "import hierfl.flower as", "import flwr as")
    _, flowers = scripts.train()
    assert exact == pytest.approx(flowers, rel=1e-4)
    assert one_bit < 0.1  # it begins at about 13


@pytest.mark.system
@pytest.mark.slow
def test_tls_works_and_a_failed_client_can_be_replaced(scripts):
    for name in ("own", "other"):
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -keyout {name}.key -out {name}.crt"
        subject = ["-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run([*command.split(), *subject], cwd=scripts.folder, check=True)
    files = '[open(f"own.{kind}", "rb").read() for kind in ("crt", "crt", "key")]'
    scripts.edit("server.py", "one_bit=True", f"one_bit=True, certificates={files}")
    server = scripts.start(f"server.py {scripts.server}")
    assert "root_certificates: they are needed" in finish(scripts.start_edge(), 2)
    assert "TLS with" in finish(scripts.start_edge("--ssl-ca-certfile other.crt"), 1)
    edge = scripts.start_edge(
        "--ssl-ca-certfile own.crt --ssl-certfile own.crt --ssl-keyfile own.key"
    )
    scripts.edit("client.py", "client=Client", 'root_certificates="own.crt", client=Client')
    scripts.edit("client.py", "(weights,) =", "assert len(self.y) != 209; (weights,) =")
    direct = scripts.start(f"client.py {scripts.server} 0")
    assert finish(scripts.start(f"client.py {scripts.edge} 9"), 1).endswith("AssertionError\n")
    late = scripts.start(f"client.py {scripts.edge} 1")
    output, *_ = map(finish, [server, edge, direct, late])
    assert output.count("1 results and 1 failures") == 1 and "connection was lost" in output


STOPPED_SERVER = """
import sys
import numpy as np
import hierfl.flower as fl

for rounds in (1, 1000):
    strategy = fl.server.strategy.FedAvg(
        min_fit_clients=1, min_available_clients=1, fraction_evaluate=0,
        initial_parameters=fl.common.ndarrays_to_parameters([np.zeros(1)]),
        on_fit_config_fn=lambda number: {"waits": number == 2},
        evaluate_fn=lambda number, arrays, config: print("steps", arrays[0][0], flush=True),
    )
    config = fl.server.ServerConfig(rounds)
    fl.server.start_server(server_address=sys.argv[1], strategy=strategy, config=config)
"""

WAITING_CLIENT = """
import sys
import hierfl.flower as fl

class Client(fl.client.NumPyClient):
    def fit(self, parameters, config):
        if config["waits"]:
            print("waiting", flush=True)
            sys.stdin.read()
        return [parameters[0] + 1], 1, {}

for _ in range(2):
    fl.client.start_client(server_address=sys.argv[1], client=Client().to_client())
"""


def read_until(process, words):
    assert any(words in line for line in process.stdout), f"it has ended without {words!r}"


@pytest.mark.system
@pytest.mark.slow
def test_an_edge_stays_for_a_second_run_and_all_end_at_sigterm(scripts):
    (scripts.folder / "server.py").write_text(STOPPED_SERVER)
    (scripts.folder / "client.py").write_text(WAITING_CLIENT)
    server = scripts.start(f"server.py {scripts.server}")
    edge = scripts.start_edge("--stay --edge-rounds 3 --edge-strategy flwr.server.strategy:FedAvg")
    client = scripts.start(f"client.py {scripts.edge}", stdin=subprocess.PIPE)
    read_until(client, "waiting")
    server.terminate()
    assert finish(server, 143).count("steps 3.0") == 2
    for _ in range(2):
        read_until(edge, "the run is over")
    assert "Traceback" not in finish(client)  # it was still training when the run ended
    edge.terminate()
    finish(edge, 130)


SIMULATION = """
import os
import numpy as np
import hierfl.flower as fl
from flwr.server.server import fit_clients

class Client(fl.client.NumPyClient):
    def __init__(self, cid):
        self.number = int(cid)

    def get_parameters(self, config):
        return [np.zeros(3)]

    def fit(self, parameters, config):
        return [parameters[0] + self.number], 1, {"number": self.number, "pid": os.getpid()}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1, {}

class OwnServer(fl.server.Server):
    def fit_round(self, server_round, timeout):
        chosen = self.strategy.configure_fit(server_round, self.parameters, self.client_manager())
        results, failures = fit_clients(chosen, None, timeout, server_round)
        assert all(one.partition_id == int(one.cid) == r.metrics["number"] for one, r in results)
        assert len({result.metrics["pid"] for _, result in results}) == 2
        return *self.strategy.aggregate_fit(server_round, results, failures), (results, failures)

losses = []
for server in (None, OwnServer(client_manager=fl.server.SimpleClientManager())):
    history = fl.simulation.start_simulation(
        client_fn=lambda cid: Client(cid).to_client(), num_clients=21, server=server, edges=2,
        config=fl.server.ServerConfig(2), ray_init_args={"num_cpus": 2}, one_bit=bool(server),
    )
    losses.append(history.losses_distributed[-1][1])
print(losses)
"""


@pytest.mark.system
@pytest.mark.slow
def test_a_simulation_shares_processes_and_ends_if_one_dies(scripts):
    (scripts.folder / "simulation.py").write_text(SIMULATION)
    output = finish(scripts.start("simulation.py"))
    assert json.loads(output.splitlines()[-1]) == pytest.approx([20, 20]), output
    assert "Traceback" not in output
    scripts.edit("simulation.py", "os.getpid()", "os._exit(9)")
    assert "has ended with the code 9" in finish(scripts.start("simulation.py"), 1)


CLIENT = {"server_address": "127.0.0.1:0", "client": object()}


@pytest.mark.parametrize(
    ("function", "arguments", "name", "value"),
    [
        (fl.start_client, CLIENT, "transport", "rest"),
        (fl.start_client, CLIENT, "authentication_keys", (1, 2)),
        (fl.start_numpy_client, CLIENT, "root_certificates", "missing.crt"),
        (fl.start_server, {"server_address": "127.0.0.1:0"}, "config", {"num_rounds": 3}),
        (fl.start_server, {"server_address": "127.0.0.1:0"}, "certificates", ("a", "b", "c")),
        (fl.start_server, {}, "server_address", "no port"),
        (fl.start_simulation, {"client_fn": print}, "clients_ids", ["a"]),
        (fl.start_simulation, {"client_fn": print, "num_clients": 1}, "edges", 2),
    ],
)
def test_an_argument_that_cannot_work_is_refused_by_name(function, arguments, name, value):
    with pytest.raises(ConfigError, match=f"^{name}: "):
        function(**arguments, **{name: value})


@pytest.mark.parametrize(("address", "warns"), [("[::]:8080", True), ("localhost:8080", False)])
def test_a_server_beyond_loopback_warns_without_tls(address, warns, caplog):
    assert make_server_tls(address, None) is None
    assert ("has no TLS" in caplog.text) == warns


@pytest.mark.system
@pytest.mark.slow
def test_one_argument_writes_the_rows_of_both_phases(scripts):
    (scripts.folder / "nodes.csv").write_text("an earlier run\n")
    scripts.edit("server.py", "one_bit=True", 'one_bit=True, nodes_csv="nodes.csv"')
    scripts.edit("client.py", "client=Client", "watts=2, client=Client")
    scripts.train()
    rows = read_node_table(scripts.folder / "nodes.csv")
    rounds = range(1, rows[-1].round + 1)
    assert len(rounds) > 1
    assert [(row.round, row.phase, row.role) for row in rows] == list(
        product(rounds, ["train", "evaluate"], ["cloud", "device", "device"])
    )
    assert rows[-1].node.endswith("@127.0.0.1") and rows[-1].estimated == ("joules",)


@pytest.mark.parametrize(
    "argument", [{"nodes_csv": True}, {"nodes_csv": "."}, {"watts": -1}, {"meter": 4.2}]
)
def test_a_wrong_argument_for_measuring_is_refused_by_name(argument):
    with pytest.raises(ConfigError, match=next(iter(argument))):
        fl.server.start_server(server_address="127.0.0.1:0", **argument)
