"""The nodes of a run that an earlier release began are held to its settings."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from hierfl.config import Config, load_config
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.formats import RUN_FORMAT_VERSION, upgrade_config
from hierfl.config.former_keys import FORMER_KEYS
from hierfl.config.kept_settings import (
    adopt_reader_settings,
    list_kept_settings,
    list_unset_settings,
    restore_kept_settings,
)
from hierfl.config.renamed_keys import FORMER_KEY_NAMES, list_key_names

DOCS = Path(__file__).parents[3] / "docs" / "reference"
TOPOLOGY = """
personal: [head.*]
loss: {balance: true}
algorithm: {name: sparseloco, weight_decay: 0.1}
data:
  dataset: {csv: {target: plant, missing: previous}}
  root: rows
  partition: {kind: own}
  validation: 0.2
edges: [{name: east, devices: 1}]
"""


def store_run(folder: Path, number: int) -> tuple[Config, EnvironmentFingerprint]:
    """Write a topology and its run; return the cloud's configuration and fingerprint."""
    (folder / "tree.yaml").write_text(TOPOLOGY)
    stored = {"format": number, **yaml.safe_load(TOPOLOGY)}
    if number > 1:
        stored["algorithm"]["largest_only"] = False
    (folder / "config.yaml").write_text(yaml.safe_dump(stored))
    config = restore_kept_settings(load_config(folder / "tree.yaml"), folder)
    return config, EnvironmentFingerprint(options=list_kept_settings(config, folder))


def list_missing_options(cloud: EnvironmentFingerprint, config: Config, name: str) -> list[str]:
    node = EnvironmentFingerprint(options=list_unset_settings(config, name))
    return [word for word in cloud.describe_difference(node, name).split() if "=" in word]


@pytest.mark.some(2)
@pytest.mark.parametrize("number", range(1, RUN_FORMAT_VERSION + 1))
def test_a_device_is_told_all_that_the_upgrade_adds(tmp_path: Path, number: int) -> None:
    config, cloud = store_run(tmp_path, number)
    options = list_missing_options(cloud, load_config(tmp_path / "tree.yaml"), "east-0")
    device = load_config(tmp_path / "tree.yaml", options)
    assert bool(options) == (number < RUN_FORMAT_VERSION)
    assert device.to_yaml() == config.to_yaml() == load_config(tmp_path / "config.yaml").to_yaml()
    assert not list_missing_options(cloud, device, "east-0")


def test_an_edge_needs_only_the_keys_of_votes_and_saves_those_of_readers(tmp_path: Path) -> None:
    config, cloud = store_run(tmp_path, 1)
    edge = load_config(tmp_path / "tree.yaml")
    expected = ["algorithm.largest_only=true", "algorithm.zeros=plus"]
    assert list_missing_options(cloud, edge, "east") == expected
    assert adopt_reader_settings(edge, cloud.to_text()).data.dataset == config.data.dataset
    unknown = EnvironmentFingerprint(options={"data.split": "of a later release"})
    assert adopt_reader_settings(edge, unknown.to_text()) == edge


def test_a_node_may_choose_another_value_itself(tmp_path: Path) -> None:
    _, cloud = store_run(tmp_path, 3)
    options = ["data.split=latest", "data.dataset.csv.rules=current"]
    assert not list_missing_options(cloud, load_config(tmp_path / "tree.yaml", options), "east-0")


def test_keys_of_the_past_are_only_on_the_page_about_upgrading() -> None:
    upgrading = (DOCS / "upgrading.md").read_text(encoding="utf-8")
    reference = (DOCS / "topology.md").read_text(encoding="utf-8")
    for key in FORMER_KEYS:
        name = key.rpartition(".")[2]
        assert f"| `{key}` |" in upgrading
        assert f"| `{name}` |" not in reference and f".{name}` |" not in reference
    for key in FORMER_KEY_NAMES:
        assert "| `{}` | `{}` |".format(*list_key_names(key)) in upgrading


@pytest.mark.parametrize(
    ("release", "model_release", "kept"),
    [
        ("0.9.0", "0.9.0", "evaluated"),
        ("0.9.0", "0.10.0", None),
        ("0.10.0", "0.10.0", None),
    ],
)
def test_only_a_run_of_0_9_0_evaluates_a_dropped_batch(
    tmp_path: Path, release: str, model_release: str, kept: str | None
) -> None:
    stored = {"format": 7, "data": {"dataset": "rows:load"}, "edges": [{"name": "e", "devices": 1}]}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored | {"release": release}))
    (tmp_path / "model.json").write_text(json.dumps(stored | {"release": model_release}))
    config = load_config(tmp_path / "config.yaml")
    assert config.data.short_test_batch == kept
    assert list_kept_settings(config, tmp_path).get("data.short_test_batch") == kept
    for_nodes = yaml.safe_load(config.to_node_yaml())
    assert not for_nodes["data"].get("short_test_batch"), "earlier releases ignore only null keys"
    assert upgrade_config(for_nodes)["data"]["short_test_batch"] == kept
