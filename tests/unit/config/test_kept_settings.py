"""The nodes of a resumed run are held to the settings that only the stored run has."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from hierfl.config import Config, load_config
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.config.kept_settings import (
    adopt_reader_settings,
    format_set_options,
    list_kept_settings,
    list_unset_settings,
    restore_kept_settings,
)
from hierfl.migrate.run_config import FORMAT_VERSION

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
    stored = {"format": number, "release": "0.2.0", **yaml.safe_load(TOPOLOGY)}
    (folder / "config.yaml").write_text(yaml.safe_dump(stored))
    config = restore_kept_settings(load_config(folder / "tree.yaml"), folder)
    return config, EnvironmentFingerprint(options=list_kept_settings(config, folder))


def list_missing_options(cloud: EnvironmentFingerprint, config: Config, name: str) -> list[str]:
    node = EnvironmentFingerprint(options=list_unset_settings(config, name))
    return [word for word in cloud.describe_difference(node, name).split() if "=" in word]


@pytest.mark.some(2)
@pytest.mark.parametrize("number", [1, FORMAT_VERSION, 2, 3, 4])
def test_a_device_is_told_all_that_the_migration_adds(tmp_path: Path, number: int) -> None:
    config, cloud = store_run(tmp_path, number)
    options = list_missing_options(cloud, load_config(tmp_path / "tree.yaml"), "east-0")
    assert bool(options) == (number < 4)
    if number < 9:  # a device with ordinary tables is not told this key, but the cloud keeps it
        options.append("data.dataset.csv.screening=none")
    if number < 10:
        options.append("data.glitches=kept")
    device = load_config(tmp_path / "tree.yaml", options)
    assert device.to_yaml() == config.to_yaml() == load_config(tmp_path / "config.yaml").to_yaml()
    assert not list_missing_options(cloud, device, "east-0")


def test_an_edge_needs_no_key_and_saves_those_of_readers(tmp_path: Path) -> None:
    config, cloud = store_run(tmp_path, 1)
    edge = load_config(tmp_path / "tree.yaml")
    assert not list_missing_options(cloud, edge, "east")
    assert adopt_reader_settings(edge, cloud.to_text()).data.dataset.csv == config.data.dataset.csv
    unknown = EnvironmentFingerprint(options={"data.split": "unknown"})
    assert adopt_reader_settings(edge, unknown.to_text()) == edge


def test_a_run_whose_file_was_written_again_still_holds_its_devices(tmp_path: Path) -> None:
    config, cloud = store_run(tmp_path, 2)
    (tmp_path / "config.yaml").write_text(config.to_yaml("0.2.0"))
    assert list_kept_settings(config, tmp_path) == cloud.options
    assert cloud.options["data.split"] == "shuffled"


def test_a_node_may_choose_another_value_itself(tmp_path: Path) -> None:
    _, cloud = store_run(tmp_path, 3)
    options = ["data.split=latest", "data.dataset.csv.rules=full"]
    assert not list_missing_options(cloud, load_config(tmp_path / "tree.yaml", options), "east-0")


def test_only_a_device_that_has_screened_something_out_needs_the_key(tmp_path: Path) -> None:
    config, cloud = store_run(tmp_path, 8)
    topology = load_config(tmp_path / "tree.yaml")
    assert not format_set_options(config, topology)
    device = EnvironmentFingerprint(options=list_unset_settings(topology, has_screened_out=True))
    assert cloud.format_missing_settings(device) == "--set data.dataset.csv.screening=none"
