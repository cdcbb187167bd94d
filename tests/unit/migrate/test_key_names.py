"""A renamed key works under both names, and is stored under the former one."""

from __future__ import annotations

import json
from operator import attrgetter

import jsonschema
import pytest
import yaml

from hierfl import Topology
from hierfl.config import load_config, make_config, read_config
from hierfl.config.formats import get_dotted_value
from hierfl.config.json_schema import build_json_schema
from hierfl.config.renamed_keys import FORMER_KEY_NAMES, list_key_names
from hierfl.deploy.flower.settings import build_topology, check_run_config
from hierfl.errors import ConfigError

VALUES = {
    "algorithm.lr_factors": {"head.*": 2.0},
    "allowed_edges": {"east-0": ["east"]},
    "data.max_damaged_share": 0.5,
    "data.max_examples": 7,
    "faults.scaled_sign_flip": ["east-0"],
    "privacy.sample_rate": 0.5,
}
EDGES = {"edges": [{"name": "east", "devices": 3}]}


@pytest.mark.some(2)
@pytest.mark.parametrize("key", FORMER_KEY_NAMES)
def test_both_names_set_the_same_key(key):
    former_key = list_key_names(key)[1]
    base = ["privacy={kind: secure-sum}"]
    value = json.dumps(VALUES[key])
    config = load_config(None, [*base, f"{key}={value}"])
    assert config == load_config(None, [*base, f"{former_key}={value}"])
    assert attrgetter(former_key)(config) == attrgetter(key)(config)
    assert get_dotted_value(yaml.safe_load(config.to_node_yaml()), former_key) == VALUES[key]
    assert read_config(load_config(None, base).to_yaml(), [f"{key}={value}"]) == config


@pytest.mark.parametrize(
    ("first", "second"), [("reach", "allowed_edges"), ("allowed_edges", "reach")]
)
def test_either_name_overrides_the_other(first, second):
    topology = Topology(**{first: {"east-0": ["east"]}}).replace(**{second: {}})
    assert topology.config.allowed_edges == {}


def test_both_names_at_once_are_refused():
    validator = jsonschema.Draft202012Validator(build_json_schema())
    assert validator.is_valid(EDGES | {"reach": {}})
    assert validator.is_valid(EDGES | {"allowed_edges": {}})
    both = EDGES | {"reach": {}, "allowed_edges": {}}
    assert not validator.is_valid(both)
    with pytest.raises(ConfigError, match="former name of allowed_edges"):
        make_config(both)


@pytest.mark.parametrize("name", ["reach", "allowed_edges"])
def test_flowers_run_config_takes_both_names(name):
    run_config = {"topology": json.dumps({name: {"east-0": ["east"]}})}
    check_run_config(run_config)
    assert build_topology(run_config, EDGES).allowed_edges == {"east-0": ("east",)}
