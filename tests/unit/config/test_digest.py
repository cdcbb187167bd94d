"""The fingerprint of what nodes agree on: it holds the tree, and a difference has a name."""

from __future__ import annotations

import pytest

from hierfl.config import Config, load_config
from hierfl.config.digest import (
    ConfigDigest,
    compute_config_digest,
    describe_digest_difference,
    shared_config_values,
)
from hierfl.link import link_pb2 as pb
from hierfl.link.admission import AdmissionPolicy, AdmissionRefused
from hierfl.link.roster import ChildRoster
from hierfl.link.versions import PROTOCOL_VERSION
from hierfl.planning.plan import resolve_config

EDGES = "edges=[{name: east, devices: [a, b]}, {name: west, devices: [c]}]"


def config(*sets: str) -> Config:
    return resolve_config(load_config(None, [EDGES, *sets]))


@pytest.mark.some(4)
@pytest.mark.parametrize(
    ("sets", "keys"),
    [
        (["seed=2"], ("seed",)),
        (["algorithm.lr=0.5", "algorithm.tie=zero"], ("algorithm.lr", "algorithm.tie")),
        (
            [
                "algorithm.name=sparse-signsgd",
                "algorithm.lr=0.002",
                "algorithm.options.fraction=0.2",
            ],
            ("algorithm.name", "algorithm.options", "algorithm.options.fraction"),
        ),
        (["downlink.codec=ternary"], ("downlink.codec",)),
        (
            ["data.partition={kind: dirichlet}"],
            ("data.partition.alpha", "data.partition.kind", "data.partition.within"),
        ),
        (["edges.0.devices=[a, x]"], ("edges.east",)),
        (["edges.0.devices=[b, a]"], ("edges.east",)),
        (["edges.1.name=south"], ("edges", "edges.south", "edges.west")),
        (["edges=[{name: west, devices: [c]}, {name: east, devices: [a, b]}]"], ("edges",)),
    ],
)
def test_keys_that_differ_are_named(sets: list[str], keys: tuple[str, ...]) -> None:
    plain_digest, changed_digest = (
        compute_config_digest(config("model=mlp", "algorithm.name=hier-signsgd")),
        compute_config_digest(config("model=mlp", "algorithm.name=hier-signsgd", *sets)),
    )
    if "algorithm.name=sparse-signsgd" in sets:  # whose own rate is another
        keys = tuple(sorted({*keys, "algorithm.lr"}))
    assert (
        plain_digest.find_differing_keys(changed_digest)
        == changed_digest.find_differing_keys(plain_digest)
        == keys
    )
    assert (
        plain_digest.hex != changed_digest.hex
        and plain_digest.to_text() != changed_digest.to_text()
    )
    assert describe_digest_difference(changed_digest.to_text(), plain_digest.to_text())


@pytest.mark.some(2)
@pytest.mark.parametrize(
    "key",
    [
        "cloud.address='127.0.0.1:9'",
        "edges.0.address='127.0.0.1:9'",
        "data.root=/tmp",
        "name=other",
        "quorum.devices=0.5",
        "restart=always",
    ],
)
def test_addresses_and_timeouts_do_not_change_the_digest(key: str) -> None:
    assert compute_config_digest(config()) == compute_config_digest(config(key))
    assert compute_config_digest(config()).hex == compute_config_digest(config(key)).hex


def test_a_digest_survives_the_round_trip_through_text() -> None:
    made = compute_config_digest(config())
    assert ConfigDigest.from_text(made.to_text()) == made
    assert made.keys.keys() == shared_config_values(config()).keys()
    for text in ("", "plan", "[]", "3", '{"seed": 3}', "[" * 100_000):
        assert ConfigDigest.from_text(text) is None
        assert describe_digest_difference(text, made.to_text()) == ""


def test_an_explanation_names_a_few_keys_and_none_that_the_peer_made_up() -> None:
    ours = ConfigDigest({f"key{n}": "1" for n in range(10)})
    theirs = ConfigDigest({"<script>": "1", "key0": "1"})
    assert describe_digest_difference(theirs.to_text(), ours.to_text()) == (
        "key1, key2, key3, key4, key5, key6, 4 more"
    )


def test_a_digest_mismatch_names_the_differing_keys() -> None:
    ours, theirs = (
        compute_config_digest(config()).to_text(),
        compute_config_digest(config("algorithm.lr=0.5")).to_text(),
    )
    admission = AdmissionPolicy(ChildRoster(["east"]), ours)
    with pytest.raises(
        AdmissionRefused, match=r"another configuration .*\(it differs in algorithm.lr\)"
    ):
        admission._check_name_and_config(
            pb.Hello(name="east", protocol=PROTOCOL_VERSION, plan=theirs)
        )
    admission._check_name_and_config(pb.Hello(name="east", protocol=PROTOCOL_VERSION, plan=ours))
