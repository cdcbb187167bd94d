"""A former key opens in a stored configuration, and is an error in a topology."""

from __future__ import annotations

import json
from operator import attrgetter

import pytest
import yaml

from hierfl.config import load_config, read_config
from hierfl.errors import ConfigError
from hierfl.migrate.key_names import REMOVED_KEYS, RENAMED_KEYS

EDGES = "edges: [{name: east, devices: 3}]\n"

SETTINGS = ["privacy={kind: secure-sum}", "data.dataset={sound: {}}"]

STORED = f"""
format: 4
release: 0.12.0
algorithm:
  {{rates: {{head.*: 2.0}}, zeros: cancel, decay_rule: summed, region_rule: separate}}
data:
  dataset: {{sound: {{rules: 0.3.0}}}}
  damaged: 0.5
  most_examples: 7
  short_test_batch: evaluated
faults: {{shout: [east-0]}}
loss: {{balance: true, normalize: batch}}
personal_buffers: shared
privacy: {{kind: secure-sum, rate: 0.5}}
reach: {{east-0: [east]}}
{EDGES}
"""

PRESENT_VALUES = {
    "algorithm.lr_factors": {"head.*": 2.0},
    "allowed_edges": {"east-0": ("east",)},
    "data.dataset.sound.padding": "zeros",
    "data.max_damaged_share": 0.5,
    "data.max_examples": 7,
    "faults.scaled_sign_flip": ("east-0",),
    "privacy.sample_rate": 0.5,
}


def test_stored_values_arrive_under_todays_names() -> None:
    config = read_config(STORED)
    assert {key: attrgetter(key)(config) for key in RENAMED_KEYS.values()} == PRESENT_VALUES
    assert read_config(config.to_yaml()) == config
    assert read_config(STORED, ["data.max_examples=9"]).data.max_examples == 9


@pytest.mark.parametrize(("stored", "present"), [("0.3.0", "basic"), ("current", "full")])
def test_the_rules_of_tables_are_named_after_what_they_do(stored: str, present: str) -> None:
    tree = {"format": 4, "data": {"dataset": {"csv": {"rules": stored}}}}
    assert read_config(yaml.safe_dump(tree) + EDGES).data.dataset.csv.rules == present


@pytest.mark.parametrize(("former", "present"), RENAMED_KEYS.items())
def test_a_former_key_in_a_topology_names_the_present_one(former: str, present: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(None, [*SETTINGS, f"{former}={json.dumps(PRESENT_VALUES[present])}"])
    assert f"{former}: there is no such key; did you mean {present}?" in str(caught.value)


@pytest.mark.parametrize("key", REMOVED_KEYS)
def test_a_removed_key_in_a_topology_is_unknown(key: str) -> None:
    with pytest.raises(ConfigError, match=f"{key}: there is no such key"):
        load_config(None, [f"{key}=null"])
