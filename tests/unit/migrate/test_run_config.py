"""A stored configuration keeps what its results depend on, and gets today's rules for the rest."""

from __future__ import annotations

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.config import load_config, make_config, read_config
from hierfl.errors import ConfigError, IncompatibleReleaseError
from hierfl.migrate.run_config import FORMAT_VERSION, migrate_config
from hierfl.runs.stored_model import parse_model_json

RELEASED = Path(__file__).parents[2] / "released"

EDGES: dict[str, Any] = {"edges": [{"name": "east", "devices": 2}]}


def test_each_stored_configuration_opens_and_stays_as_it_is() -> None:
    files = sorted(RELEASED.rglob("config.yaml"))
    assert len(files) > 10
    for file in files:
        stored = yaml.safe_load(file.read_bytes())
        before = deepcopy(stored)
        migrated = migrate_config(stored)
        assert stored == before
        assert migrated["format"] == FORMAT_VERSION
        assert migrated["release"] == stored.get("release", "0.1.0")
        assert migrate_config(migrated) == migrated
        config = make_config(stored)
        assert read_config(config.to_yaml()) == config


def test_each_stored_model_description_opens() -> None:
    files = [file for file in RELEASED.rglob("*.json") if b'"learnt_from"' in file.read_bytes()]
    assert {json.loads(file.read_bytes())["format"] for file in files} >= {2, 3, 4, 5, 7}
    for file in files:
        config, _ = parse_model_json(file)
        assert config.model == json.loads(file.read_bytes())["model"]


@pytest.mark.parametrize(
    ("stored_format", "data", "split", "constant"),
    [
        (2, {}, "shuffled", "exact"),
        (3, {"split": None}, "stable", None),
        (4, {"split": None}, None, None),
        # 0.4.0 to 0.12.0 deployed their topologies in format 2.
        (2, {"split": None, "constant": None, "split_by_groups": None}, None, None),
    ],
)
def test_a_run_keeps_its_split_and_its_scaling(stored_format, data, split, constant) -> None:
    config = make_config({"format": stored_format, "data": {"validation": 0.2, **data}, **EDGES})
    assert (config.data.split, config.data.constant) == (split, constant)


@pytest.mark.parametrize(
    ("release", "data", "last_model", "targets"),
    [
        ("0.7.0", {}, None, "ignored"),
        ("0.8.0", {}, None, None),
        ("0.12.0", {"ignores_token_targets": None}, None, "ignored"),
        ("0.7.0", {}, {"release": "0.8.0", "data": {}}, None),
        ("0.7.0", {}, {"release": "0.9.0", "data": {"ignores_token_targets": None}}, "ignored"),
        ("0.7.0", {}, {"release": "0.13.0", "data": {"token_targets": "ignored"}}, "ignored"),
    ],
)
def test_a_run_keeps_its_outputs(tmp_path: Path, release, data, last_model, targets) -> None:
    task = {"task": "next-token"}
    stored = {"format": 4, "release": release, "data": {"dataset": "rows:load", **data}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored | task | EDGES))
    if last_model:
        (tmp_path / "model.json").write_text(json.dumps(last_model | task))
    config = load_config(tmp_path / "config.yaml")
    assert (config.data.token_targets, config.data.class_order) == (targets, "sorted")
    assert read_config(config.to_yaml(release)).data == config.data


def test_a_topology_that_a_user_wrote_is_not_migrated() -> None:
    topology = {"data": {"dataset": "rows:load", "validation": 0.2}, **EDGES}
    assert migrate_config(topology) == topology


def test_an_unknown_key_names_the_release_that_wrote_it() -> None:
    with pytest.raises(ConfigError, match="sleep: there is no such key") as caught:
        make_config({"format": FORMAT_VERSION, "release": "9.1", "sleep": None, **EDGES})
    assert caught.value.hint == "hierfl 9.1 has written it."


def test_a_later_format_is_refused_with_its_release() -> None:
    later = FORMAT_VERSION + 1
    with pytest.raises(IncompatibleReleaseError, match=f"run.yaml: has format {later}") as caught:
        make_config({"format": later, "release": "9.1", "new": 3, **EDGES}, "run.yaml")
    assert caught.value.hint == "Install hierfl 9.1."
    for wrong in (0, "x", [1], True):
        with pytest.raises(ConfigError, match="the number of a format"):
            make_config({"format": wrong, **EDGES})
