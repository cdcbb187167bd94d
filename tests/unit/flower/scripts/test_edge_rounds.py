"""The server, edges and clients of scripts, as threads on real sockets."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerConfig
from flwr.server import strategy as older
from flwr.serverapp import strategy as current

import hierfl.flower as fl
from hierfl.errors import ConfigError
from hierfl.flower.batching import enable_batching
from hierfl.flower.edges.cluster import EdgeSettings
from hierfl.flower.scripts.edge import ScriptEdge
from hierfl.flower.scripts.open_grid import OpenGrid
from hierfl.flower.scripts.rounds import ScriptRounds, make_server
from hierfl.flower.scripts.stopping import close_when_stopped

SIZE = 4096  # smaller vectors are not rounded
TARGETS = np.random.default_rng(0).normal(size=(6, SIZE)).astype(np.float32)
CLUSTERS = [[0, 2, 5], [1, 3, 4]]


def step(model, index):
    """Move towards the client's target at its own rate, so that the hierarchy matters."""
    return model + np.float32(0.1 * (index + 1)) * (TARGETS[index] - model)


class Client(fl.client.NumPyClient):
    def __init__(self, index, hangs_until=None):
        self.index = index
        self.hangs_until = hangs_until
        self.configs = []

    def fit(self, parameters, config):
        self.configs.append(dict(config))
        if self.hangs_until is not None:
            self.hangs_until.wait()
        metrics = {"index": self.index, "epochs": 3, "board": "pi4", "host": f"pi-{self.index}"}
        only_some = {"gpu": 7.0} if self.index == 0 else {}
        return [step(parameters[0], self.index)], self.index + 1, metrics | only_some

    def evaluate(self, parameters, config):
        return float(self.index), self.index + 1, {}


def train(clusters, settings, kind=older.FedAvg, *, own=(), timeout=None, least=1, **options):
    """Run two rounds; return the model, the history, and the results of each round."""
    seen = []

    class Recording(kind):
        def aggregate_fit(self, server_round, results, failures):
            seen.append([result for _, result in results])
            return super().aggregate_fit(server_round, results, failures)

    strategy = Recording(
        min_fit_clients=least,
        min_evaluate_clients=least,
        min_available_clients=least,
        initial_parameters=ndarrays_to_parameters([np.zeros(SIZE, np.float32)]),
        on_fit_config_fn=lambda number: {"round": number},
    )
    server, config = make_server(None, ServerConfig(2, timeout), strategy, None)
    grid = OpenGrid("127.0.0.1:0", 8)
    with ThreadPoolExecutor(16) as pool, ExitStack() as stack:
        for client in [*own, *(member for cluster in clusters for member in cluster)]:
            if client.hangs_until is not None:
                stack.callback(client.hangs_until.set)
        stack.enter_context(close_when_stopped(grid.link))
        address = grid.link.open()
        places = [(address, client) for client in own]
        running = []
        for cluster in clusters:
            edge_grid = OpenGrid("127.0.0.1:0", 8)
            edge_address = edge_grid.link.open()
            edge_settings = EdgeSettings(**settings, min_clients=len(cluster))
            running.append(pool.submit(ScriptEdge(edge_grid, address, edge_settings).serve))
            places += [(edge_address, client) for client in cluster]
        for place, client in places:
            pool.submit(fl.start_client, server_address=place, client=client, max_wait_time=3)
        count = len(own) + (len(clusters) if settings else sum(map(len, clusters)))
        while len(grid.find_connected_devices()) < count:
            threading.Event().wait(0.01)
        options = {"one_bit": False, "average_at_edges": False} | options
        history = ScriptRounds(grid, server, **options).run(config)
    assert [edge.result() for edge in running] == [None] * len(clusters)
    return parameters_to_ndarrays(server.parameters)[0], history, seen


def make_clusters():
    return [[Client(index) for index in cluster] for cluster in CLUSTERS]


def average(models, weights):
    return np.average(models, axis=0, weights=weights)


def run_plain_loop(edge_rounds, merge=average):
    """Return the model of hierarchical FedAvg after two rounds of the server."""
    model = np.zeros(SIZE)
    for _ in range(2):
        models = []
        for cluster in CLUSTERS:
            own = model
            for _ in range(edge_rounds):
                own = merge(
                    [step(own, index) for index in cluster], [index + 1 for index in cluster]
                )
            models.append(own)
        model = average(models, [sum(cluster) + len(cluster) for cluster in CLUSTERS])
    return model


def take_median(models, weights):
    return np.median(models, axis=0)


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("strategy", "merge"),
    [
        (None, average),
        (older.FedMedian, take_median),
        (current.FedMedian, take_median),
        (older.FedAvg, average),
    ],
)
def test_edge_rounds_equal_a_plain_loop(strategy, merge, caplog):
    clusters = make_clusters()
    model, history, seen = train(clusters, {"rounds": 3, "strategy": strategy})
    assert model == pytest.approx(run_plain_loop(3, merge), abs=1e-5)
    assert clusters[1][0].configs == [{"round": 1}] * 3 + [{"round": 2}] * 3
    assert history.losses_distributed[-1][1] == pytest.approx(average(range(6), range(1, 7)))
    (result,) = (candidate for candidate in seen[-1] if candidate.num_examples == 10)
    assert result.metrics == {"index": pytest.approx(3.6), "epochs": 3, "board": "pi4", "gpu": 7}
    assert "leaves 'host' out" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("strategy", [None, older.FedAvg])
def test_compressed_edge_rounds_stay_near_the_plain_loop(strategy):
    """The clients pull far apart, so each update is as large as the model, and off by a third."""
    clusters = make_clusters()
    model, _, _ = train(clusters, {"rounds": 3, "strategy": strategy}, one_bit=True)
    expected = run_plain_loop(3)
    assert 0.001 < np.linalg.norm(model - expected) / np.linalg.norm(expected) < 1 / 3
    assert model @ expected / (expected @ expected) == pytest.approx(1, abs=0.05)  # no bias
    assert [len(client.configs) for client in clusters[0]] == [6, 6, 6]


@pytest.mark.medium
def test_an_older_strategy_adds_its_config_and_its_metrics():
    def make_strategy():
        return older.FedAvg(
            on_fit_config_fn=lambda number: {"edge-round": number},
            fit_metrics_aggregation_fn=lambda pairs: {"index": max(m["index"] for _, m in pairs)},
        )

    clusters = make_clusters()
    _, _, seen = train(clusters, {"rounds": 2, "strategy": make_strategy})
    assert clusters[0][0].configs[-1] == {"round": 2, "edge-round": 4}
    assert {result.metrics["index"] for result in seen[-1]} == {4, 5}


@pytest.mark.medium
def test_edges_do_not_average_for_a_median(caplog):
    model, _, _ = train(make_clusters(), {}, older.FedMedian, average_at_edges=True)
    expected = np.zeros(SIZE, np.float32)
    for _ in range(2):
        expected = np.median([step(expected, index) for index in range(6)], axis=0)
    assert model == pytest.approx(expected, abs=1e-5)
    assert "the edges do not average" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize(
    ("place", "settings", "least"),
    [("server", {}, 1), ("edge", {}, 3), ("edge", {"rounds": 2}, 1)],
)
def test_a_hung_client_is_asked_once_and_the_others_go_on(place, settings, least, caplog):
    hung = Client(2, hangs_until=threading.Event())
    cluster = [Client(0), Client(1), *([hung] if place == "edge" else [])]
    own = [hung] if place == "server" else []
    _, history, seen = train([cluster], settings, own=own, timeout=2, least=least)
    assert [sum(result.num_examples for result in results) for results in seen] == [3, 3]
    assert len(history.losses_distributed) == 2
    # A client that the strategy's minimum needs stays registered, and fails without a wait.
    assert caplog.text.count("did not reply") == (1 if least == 1 else 4)


@pytest.mark.medium
@pytest.mark.parametrize("place", ["server", "edge"])
def test_a_hung_client_is_asked_once_by_a_server_that_calls_the_proxies(place, monkeypatch):
    asked = []

    def call_each(client_instructions, max_workers, timeout, group_id):
        asked.append(len(client_instructions))
        with ThreadPoolExecutor() as pool:
            calls = [pool.submit(proxy.fit, ins, timeout, 1) for proxy, ins in client_instructions]
        return [(None, call.result()) for call in calls if not call.exception()], []

    enable_batching()  # patches Flower for good, which must happen first
    monkeypatch.setattr("flwr.server.server.fit_clients", call_each)
    hung = Client(2, hangs_until=threading.Event())
    cluster = [Client(0), Client(1), *([hung] if place == "edge" else [])]
    own = [hung] if place == "server" else []
    _, _, seen = train([cluster], {}, own=own, timeout=3)
    assert [len(results) for results in seen] == [2, 2] and asked == [3, 2]


@pytest.mark.medium
@pytest.mark.parametrize("stop", [SystemExit, KeyboardInterrupt])
def test_a_server_that_is_stopped_ends_its_clients_without_an_error(stop):
    grid = OpenGrid("127.0.0.1:0", 1)
    with ThreadPoolExecutor() as pool:
        with suppress(stop), close_when_stopped(grid.link):
            options = {"server_address": grid.link.open(), "max_wait_time": 3}
            client = pool.submit(fl.start_client, client=Client(0), **options)
            grid.link.wait_for_children()
            raise stop
        assert client.result() is None


@pytest.mark.slow
def test_a_simulation_with_named_clusters_equals_the_plain_loop():
    targets = TARGETS

    class Simulated(fl.client.NumPyClient):  # local, so that the workers get it by value
        def __init__(self, index):
            self.index = index

        def fit(self, parameters, config):
            change = np.float32(0.1 * (self.index + 1)) * (targets[self.index] - parameters[0])
            return [parameters[0] + change], self.index + 1, {}

    models = []
    fl.start_simulation(
        client_fn=lambda cid: Simulated(int(cid)).to_client(),
        num_clients=6,
        edges=CLUSTERS,
        edge_rounds=3,
        edge_strategy=older.FedMedian(),
        config=ServerConfig(2),
        ray_init_args={"num_cpus": 1},
        strategy=older.FedAvg(
            min_available_clients=6,
            fraction_evaluate=0,
            initial_parameters=ndarrays_to_parameters([np.zeros(SIZE, np.float32)]),
            evaluate_fn=lambda number, arrays, config: models.append(arrays[0]),
        ),
    )
    assert models[-1] == pytest.approx(run_plain_loop(3, take_median), abs=1e-5)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"edges": [[0], [1]]}, "edges: it has client 2 0 times"),
        ({"edges": [[0, 1], [1, 2]]}, "edges: it has client 1 2 times"),
        ({"edges": [[0, 1, 2, 3]]}, "edges: it has 3"),
        ({"edges": [[0, 1, 2], []]}, "edges: edge 1 has no client"),
        ({"edges": [0, 0, 1]}, "edges: it is neither"),
        ({"edge_rounds": 2}, "edge_rounds: there are no edges"),
        ({"edges": 1, "edge_rounds": 0}, "edge_rounds: it should be"),
        ({"edges": 1, "edge_strategy": 3}, "edge_strategy: it gives a builtins.int"),
    ],
)
def test_wrong_edges_of_a_simulation_are_refused(options, said):
    with pytest.raises(ConfigError, match=said):
        fl.start_simulation(client_fn=print, num_clients=3, **options)
