"""`cloud.strategy` in one process, against a plain PyTorch loop and against the default mean."""

from __future__ import annotations

import copy
import itertools
import re
from types import SimpleNamespace

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import strategy as flower

import hierfl
from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.cloud.flower_strategy import node_list
from hierfl.cloud.flower_strategy.aggregation import try_strategy
from hierfl.cloud.flower_strategy.state import StrategyState
from hierfl.cloud.views.base import Waiting
from hierfl.config import load_config
from hierfl.config.digest import compute_config_digest, hash_run_values
from hierfl.config.user_modules import fingerprint_user_code
from hierfl.deploy.flower.settings import build_topology
from hierfl.errors import ConfigError
from hierfl.learning.models.flat_model import FlatModel
from hierfl.planning.plan import resolve_config
from hierfl.runs.folder import change_run_config
from hierfl.shipping.project_files import list_project_files
from hierfl.shipping.requirements import needs_torch
from tests.federation import strategy_project as project
from tests.support.suite.expected_warnings import (
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    allow_warnings,
    expect_warnings,
)

OWN = f"{project.__name__}:"
LR = 0.02
STEPS = 3
ROUNDS = 4
KEYS = {
    "runtime": "memory",
    "model": OWN + "build_linear",
    "data": {"dataset": OWN + "load", "partition": {"kind": "own"}, "standardize": "none"},
    "algorithm": {
        "name": "hier-signsgd",
        "lr": LR,
        "schedule": "constant",
        "edge_steps": STEPS,
        "rounds": ROUNDS,
    },
    "downlink": {"codec": "float32"},
    "edges": [{"name": edge, "devices": 3} for edge in project.EDGES],
}
MIXED = f"model={OWN}build_mixed"


class WarningList(hierfl.Callback):
    def __init__(self):
        self.lines = []

    def handle(self, event):
        if isinstance(event, Waiting) and "cloud.strategy" in str(event):
            self.lines.append(str(event))


@pytest.fixture
def warned():
    return WarningList()


@pytest.fixture
def train(tmp_path, warned):
    numbers = itertools.count()

    def run(strategy, *sets):
        topology = hierfl.Topology(KEYS, sets=sets, cloud={"strategy": strategy})
        out = tmp_path / str(next(numbers))
        return hierfl.run(topology, runtime="memory", out=out, progress=False, callbacks=[warned])

    return run


def train_edge_by_hand(model, edge):
    for _ in range(STEPS):
        gradients = []
        for device in range(3):
            inputs, labels = project.make_samples(f"{edge}-{device}")
            loss = torch.nn.functional.cross_entropy(model(inputs), labels)
            gradients.append(torch.autograd.grad(loss, [*model.parameters()]))
        for parameter, *votes in zip(model.parameters(), *gradients, strict=True):
            parameter.data -= LR * torch.stack(votes).sign().sum(0).sign()
    metrics = MetricRecord({"num-examples": 3 * len(labels)})
    return RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})


def train_by_hand(strategy):
    model = project.build_linear()
    grid = SimpleNamespace(get_node_ids=lambda: [1, 2, 3, 4, 5])
    for round_ in range(1, ROUNDS + 1):
        arrays = ArrayRecord(model.state_dict())
        requests = strategy.configure_train(round_, arrays, ConfigRecord(), grid)
        replies = [
            Message(train_edge_by_hand(copy.deepcopy(model), edge), reply_to=request)
            for edge, request in zip(project.EDGES, requests, strict=True)
        ]
        model.load_state_dict(strategy.aggregate_train(round_, replies)[0].to_torch_state_dict())
    return model.state_dict()


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("FedAvg", {}),
        ("FedAvgM", {"server_momentum": 0.5}),
        ("FedAdam", {"eta": 0.03}),
        ("FedMedian", {}),
        ("FedTrimmedAvg", {"beta": 0.2}),
        ("Krum", {}),
    ],
)
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE)
def test_the_model_is_that_of_a_plain_loop(train, warned, name, options):
    run = train({name: options}, "algorithm.momentum=0")
    expected = train_by_hand(getattr(flower, name)(**options))
    torch.testing.assert_close(run.model().state_dict(), expected)
    assert not warned.lines


REGION = "edges=[{name: r, rounds: 2, edges: [{name: a, devices: 3}]}, {name: e, devices: 3}]"


@pytest.mark.some(1)
@pytest.mark.parametrize(
    "sets",
    [
        *(
            [f"algorithm.name={name}", "algorithm.rounds=2"]
            for name in BUILT_IN_ALGORITHMS
            if name != "sparseloco"
        ),
        # The first models differ by rounding, which then decides ties among the largest values.
        ["algorithm.name=sparseloco", "algorithm.rounds=1"],
        [
            "algorithm.options.fraction=1",
            "algorithm.name=sparseloco",
            "algorithm.rounds=2",
            "uplink.codec=float32",
        ],
        [
            "algorithm.round_time=0.1s",
            "speeds={a-*: 10ms, '[b-e]-*': 30ms}",
            "algorithm.weight_decay=1",
        ],
        ["algorithm.participation=0.7", "algorithm.lr_factors={bias: 0.5}"],
        ["weights=equal", "overlap.rounds=1"],
        [REGION, "algorithm.name=ef-muon"],
        [MIXED, "algorithm.rounds=1"],
    ],
    ids=lambda sets: sets[0][:36],
)
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE)
def test_fedavg_gives_the_default_model_with_the_same_bytes(train, warned, sets):
    default = train(None, *sets)
    fedavg = train("FedAvg", *sets)
    torch.testing.assert_close(fedavg.model().state_dict(), default.model().state_dict())
    assert fedavg.summary["bytes"] == default.summary["bytes"]
    assert not warned.lines


@allow_warnings(NO_BETTER_THAN_BASELINE)
@expect_warnings(LACKING_CLASSES)
def test_an_object_sees_whole_unquantized_models_and_its_metrics_are_written(train):
    strategy = project.Recorder()
    run = train(strategy, MIXED, REGION, "downlink.codec=sign")
    contents = [reply.content for reply in strategy.replies]
    assert [reply.metadata.src_node_id for reply in strategy.replies] == [1, 2]
    assert [content["edge"]["name"] for content in contents] == ["r", "e"]
    assert [content["metrics"]["num-examples"] for content in contents] == [24, 36]
    assert [*contents[0]["arrays"]] == [*project.build_mixed().state_dict()]
    project.build_mixed().load_state_dict(strategy.returned[-1])
    torch.testing.assert_close(strategy.given[1:], strategy.returned[:-1])
    line = run.metrics[-1]
    assert line["strategy_metrics"] == {
        "train_loss": pytest.approx(line["train_loss"]),
        "per-edge": [1.0, None],
    }


@pytest.mark.medium
@allow_warnings(LACKING_CLASSES, NO_BETTER_THAN_BASELINE, "it samples edges")
def test_a_topology_with_an_object_gives_the_same_model_again(tmp_path):
    topology = hierfl.Topology(KEYS, cloud={"strategy": flower.FedAdam(fraction_train=0.6)})
    first, second = (hierfl.run(topology, out=tmp_path / name, progress=False) for name in "ab")
    assert first.summary["model_sha256"] == second.summary["model_sha256"]


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("strategy", "sets", "words"),
    [
        ({"FedAvg": {"min_available_nodes": 9}}, [], "cloud.min_edges"),
        ({"FedAvg": {"fraction_train": 0.5}}, [], "algorithm.participation"),
        ("FedMedian", ["algorithm.name=ef-muon"], "still means"),
        ("FedMedian", ["algorithm.name=ef-lion", REGION], "still means"),
        ("FedMedian", ["algorithm.name=dc-hier-signsgd"], "still means"),
        (project.RoundSkipper, [], "round 1 is lost"),
        ({"FedAvg": {"weighted_by_key": "size"}}, [], "number of samples"),
        (project.ConfigSender, [], "(epochs) has no effect"),
        (project.OwnEvaluator, [], "aggregate_evaluate"),
        (project.clip_at_server, [], "its noise hides only"),
        ({project.ModelShifter: {"shift": 1}}, [MIXED], "0.weight"),
        ({project.ModelShifter: {"shift": -1}}, [MIXED], "running_var"),
    ],
)
@allow_warnings(
    LACKING_CLASSES,
    NO_BETTER_THAN_BASELINE,
    "round \\d is lost",
    "it moves statistics",
    "its values for .* have no effect",
)
def test_what_has_no_effect_is_said_once(train, warned, strategy, sets, words):
    with expect_warnings(re.escape(words)):
        train(strategy, *sets)
    assert sum(words in line for line in warned.lines) == 1


@allow_warnings(LACKING_CLASSES, "its noise hides only")
def test_noise_is_refused_with_statistics_that_it_cannot_hide(train, tmp_path):
    with pytest.raises(ConfigError, match=r"statistics in 3.running_mean, 3.running_var, so"):
        train(project.clip_at_server, MIXED)
    assert not [*tmp_path.rglob("*.safetensors")]


@pytest.mark.some(3)
@pytest.mark.parametrize(
    ("strategy", "words"),
    [
        ("Median", "FedMedian"),
        ({"FedAvgM": {"momentum": 1}}, "unexpected keyword argument 'momentum'"),
        ({"FedProx": {"proximal_mu": 0.1}}, "algorithm.name"),
        ({"FedAvg": {"fraction_train": 0.0}}, "no messages"),
        ({"Bulyan": {"num_malicious_nodes": 2}}, "no model in 4 rounds"),
        ("FedXgbBagging", "trees"),
        ("flwr.server.strategy:FedAvg", "older interface"),
        (project.clip_at_clients, "`privacy`"),
        (project.ModelChanger, "`personal`"),
        (project.NodeWaiter, "waits for more nodes"),
        (project.NameDropper, "no array weight"),
        ({project.ModelShifter: {"shift": "nan"}}, "not finite"),
        (project.LockedAdam(), "LockedAdam.lock"),
    ],
)
def test_what_cannot_work_is_refused(train, monkeypatch, strategy, words):
    monkeypatch.setattr(node_list, "MAX_POLLING_S", 0)
    with pytest.raises(ConfigError, match=r"cloud\.strategy") as caught:
        train(strategy)
    assert words in f"{caught.value} {caught.value.hint}"


def test_state_that_cannot_be_stored_is_named_and_the_rest_is_kept():
    config = resolve_config(load_config(None, [f"cloud.strategy={OWN}LockedAdam"]))
    (warning,) = try_strategy(config, FlatModel(project.build_linear()))
    assert "cannot be stored (LockedAdam.lock)" in warning
    used = project.LockedAdam()
    used.eta = 7
    new = project.LockedAdam()
    restored = StrategyState.from_bytes(StrategyState(used).to_bytes(), new).strategy
    assert (restored.eta, restored.lock) == (7, new.lock)


def test_only_the_cloud_needs_the_key_and_the_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cloud_only.py").write_text("raise SystemExit")
    named = "algorithm.name=ef-muon"  # otherwise the strategy decides the algorithm
    plain = resolve_config(load_config(None, [named]))
    config = resolve_config(load_config(None, [named, "cloud.strategy=cloud_only:Mine"]))
    assert "cloud_only.py" in list_project_files(config).paths
    assert "cloud_only" in config.to_node_yaml(includes_cloud=True)
    assert config.to_node_yaml() == plain.to_node_yaml()
    assert compute_config_digest(config) == compute_config_digest(plain)
    assert fingerprint_user_code(config) == fingerprint_user_code(plain)
    assert not needs_torch(config, ["edge"], [])
    assert hash_run_values(config) != hash_run_values(plain) == compute_config_digest(plain).hex


def test_a_resumed_run_keeps_its_strategy(tmp_path):
    (tmp_path / "config.yaml").write_text(load_config(None, ["cloud.strategy=FedAdam"]).to_yaml())
    with pytest.raises(ConfigError, match='strategy is "Krum", was "FedAdam"'):
        change_run_config(tmp_path, ["cloud.strategy=Krum"])


def test_flowers_run_config_takes_the_key():
    nodes = {"cloud": {"address": "127.0.0.1:7"}, "edges": KEYS["edges"]}
    cloud = build_topology({"topology": "{cloud: {strategy: Krum}}"}, nodes).cloud
    assert (cloud.strategy, cloud.address) == ("Krum", "127.0.0.1:7")
