"""The settings in a checkpoint of an earlier release equal those of the same topology today."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
import yaml

from hierfl.checkpoint.state import read_checkpoint
from hierfl.config import load_config, make_config, read_config
from hierfl.config.digest import collect_run_values, shared_config_values
from hierfl.migrate.checkpoints import migrate_checkpoint_header
from tests.released.history import unpack_release

RELEASED = Path(__file__).parents[2] / "released"

REGION = "edges=[{name: north, rounds: 2, edges: [{name: east, devices: 3}], uplink: UPLINK}]"

SETTINGS = [
    [],
    ["algorithm={lr: 0.1, weight_decay: 0.1, warmup: 2, lr_factors: {head.*: 2.0}, clip: 1.0}"],
    ["algorithm={name: ef-lion, batch_size: {east-0: 8}, options: {aggregation: mean}}"],
    ["algorithm.round_time=10s", "quorum={devices: 0.6, late: count}"],
    ["model={mlp: {hidden: null}}", "personal=[head.*]", "loss.balance=true"],
    ["task=regression", "loss.error=absolute", "data.max_examples=unlimited"],
    ["data.dataset={sound: {}}"],
    ["data.dataset={sound: {class_from: null, seconds: 2.0, levels: relative}}"],
    ["data.dataset={csv: {target: y, na: word, columns: {east-0: {a: b}}}}", "data.window=4"],
    ["data.dataset={csv: {long: {time: t, sensor: s, value: v, step: 5min}}}"],
    ["data.dataset={npz: {target: null}}", "data.encoder=nets:encode", "data.split=latest"],
    ["data.dataset={name: rows:load, options: {limit: null}}"],
    ["data.dataset={format: logs:Reader}", "data.transforms=[{Resize: {size: 8}}]"],
    ["data.partition={kind: classes}"],
    ["data.partition={kind: classes, classes: 3, sigma: 0.5}"],
    ["data.partition={kind: unbalanced}"],
    ["data.partition={kind: dirichlet}", "downlink={codec: topk, fraction: 0.1}"],
    ["privacy={kind: secure-sum, sample_rate: 0.5, epsilon: 8.0, total_epsilon: 9.0}"],
    ["failover={}", "allowed_edges={east-0: [east]}"],
    ["mobility={probability: 0.1}"],
    ["mobility=moves:choose"],
    [REGION.replace("UPLINK", "{}")],
    [REGION.replace("UPLINK", "{codec: rounding, bits: 8}")],
    ["cloud.strategy={FedAvgM: {server_momentum: 0.5}}"],
    ["app={path: app, run_config: {lr: 0.1}, edge_rounds: 2}"],
]

PRINT_STORED_FORMS = """
import json, sys
from hierfl.config import load_config
from hierfl.config.digest import collect_run_values

configs = [load_config(None, settings) for settings in json.load(sys.stdin)]
print(json.dumps([
    [collect_run_values(config), config.to_yaml(), config.to_node_yaml(includes_cloud=True)]
    for config in configs
]))
"""


def test_each_stored_checkpoint_has_the_settings_of_its_run() -> None:
    files = sorted(RELEASED.glob("*/*/*/checkpoints/*/*.state"))
    assert len(files) > 50
    for file in files:
        with file.open("rb") as stream:
            checkpoint = read_checkpoint(stream, arrays=())
        config = make_config(yaml.safe_load((file.parents[2] / "config.yaml").read_bytes()))
        if config.app is not None:  # the states of an app's nodes have no settings
            assert checkpoint.config == {}
        elif checkpoint.node.startswith("cloud"):
            assert checkpoint.config == collect_run_values(config), file
        else:
            assert checkpoint.config == shared_config_values(config), file


@pytest.mark.medium
def test_what_0_12_0_stores_of_a_topology_means_that_topology(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    release = unpack_release("ddcee3c6", tmp_path_factory)
    printed = subprocess.run(
        [release.python, "-c", PRINT_STORED_FORMS],
        input=json.dumps(SETTINGS),
        capture_output=True,
        text=True,
        cwd=release.folder,
        env={},
    )
    assert printed.returncode == 0, printed.stderr
    for settings, stored in zip(SETTINGS, json.loads(printed.stdout), strict=True):
        values, run_config, deployed_topology = stored
        kept = [*settings, "restart=never"]  # the defaults of 0.12.0
        if not any("ef-lion" in key or key.startswith("app") for key in settings):
            kept.append("algorithm.name=hier-signsgd")
        config = load_config(None, kept)
        if config.app is None:  # an app's run stores replies, and no checkpoints
            header = migrate_checkpoint_header({"config": values}, stored_format=3)
            assert header["config"] == collect_run_values(config), settings
            kept.append("data.glitches=kept")  # a stored run keeps its scaling
        if config.data.dataset.csv is not None:  # and the rows of its tables
            kept.append("data.dataset.csv.screening=none")
        config = load_config(None, kept)
        assert read_config(run_config) == config == read_config(deployed_topology), settings
