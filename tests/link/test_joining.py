"""New nodes take the free names of a parent's children."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hierfl.config import make_config
from hierfl.deploy.doctor.tls import probe_parent
from hierfl.errors import ConfigError, LinkError, PeerRefused
from hierfl.link import link_pb2 as pb
from hierfl.link.joining import FreeNamePool
from hierfl.link.link_grid import LinkGrid
from hierfl.link.rendezvous import register_at_parent
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity, ParentCredentials
from hierfl.tls.revocation import RevocationList
from tests.link.raw import RawChild, hello
from tests.link.trees import (
    LIMIT_S,
    echoing,
    say,
    text,
)

CHILDREN = ["pi-0", "pi-1", "pi-2"]
CHILDREN_OF = {"east": CHILDREN, "west": ["west-0"]}


def unused(name: str) -> bool:
    return False


def east(folder: Path, **options: Any) -> LinkGrid:
    free = FreeNamePool("east", CHILDREN[1:], folder / "east.names.json", "seed: 7")
    return LinkGrid("127.0.0.1:0", CHILDREN, least=1, joining=free, **options)


def enter(address: str, name: str, token: str = "", subtree: str = "") -> str:
    entry = pb.Entry(name=name, token=token, subtree=subtree)
    place = register_at_parent(address, entry, LIMIT_S, connect_timeout=1.0)
    assert place.config == "seed: 7"
    return place.name


def test_a_node_gets_the_same_name_again(tmp_path: Path) -> None:
    file = tmp_path / "names.json"
    names = FreeNamePool("east", CHILDREN, file, "")
    assert [names.assign_name(node, unused) for node in ("a", "b", "a")] == ["pi-2", "pi-1", "pi-2"]
    again = FreeNamePool("east", CHILDREN, file, "")
    assert again.assign_name("b", unused) == "pi-1" and again.get_holder("pi-1") == "b"
    assert again.assign_name("c", lambda name: name == "pi-0") is None
    assert again.assign_name("c", unused) == "pi-0"
    assert again.assign_name("d", unused) is None


@pytest.mark.parametrize("text", ["", "[]", '{"a": 1}', "\udcff"])
def test_a_damaged_file_is_named(text: str, tmp_path: Path) -> None:
    file = tmp_path / "names.json"
    file.write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(ConfigError, match=r"names\.json"):
        FreeNamePool("east", CHILDREN, file, "")


def test_new_nodes_join_at_the_address_of_the_link(tmp_path: Path) -> None:
    with east(tmp_path) as grid:
        address = grid.open()
        with RawChild(address, hello("pi-2")):  # started by name
            grid.wait_for_children(LIMIT_S)
            assert enter(address, "kitchen") == "pi-1"
            assert enter(address, "pi-0") == "pi-0"
            with pytest.raises(PeerRefused, match="east has no free name left"):
                enter(address, "hall")
    names = json.loads((tmp_path / "east.names.json").read_text())
    assert names == {"pi-1": "kitchen", "pi-2": "pi-2"}


def test_only_what_a_child_has_received_is_counted() -> None:
    with LinkGrid("127.0.0.1:0", CHILDREN, least=1) as grid:
        leaf = echoing(grid.open(), "pi-1")
        (reply,) = grid.send_and_receive([say("x", node_id) for node_id in grid.names])
        assert text(reply) == "pi-1 heard x"
        assert grid.ledger.total("down").frames == grid.ledger.total("up").frames == 1
    leaf.join()


def test_a_restarted_parent_does_not_give_away_the_name_of_a_device(tmp_path: Path) -> None:
    """The device was started by name, and connects again later than a new one asks for a name."""
    grid = east(tmp_path)
    with grid, RawChild(grid.open(), hello("pi-2")):
        grid.wait_for_children(LIMIT_S)
    with east(tmp_path) as grid:
        assert enter(grid.open(), "kitchen") == "pi-1"


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ({"name": ""}, "it has no name"),
        ({"name": "x" * 65}, "more than 64 characters"),
        ({"name": "west", "subtree": "{}"}, "only devices get free names"),
        ({"name": "kitchen", "token": "wrong"}, "does not have the token"),
    ],
)
def test_invalid_joiners_are_refused(entry: dict[str, str], words: str, tmp_path: Path) -> None:
    with east(tmp_path, token="right") as grid:
        address = grid.open()
        with pytest.raises(PeerRefused, match=words):
            enter(address, **{"token": "right", **entry})
    assert not (tmp_path / "east.names.json").exists()


def test_a_parent_with_fixed_children_refuses_new_devices() -> None:
    with LinkGrid("127.0.0.1:0", CHILDREN) as grid:
        address = grid.open()
        with pytest.raises(PeerRefused, match="takes no new devices") as caught:
            enter(address, "kitchen")
    assert "devices: any" in str(caught.value.hint)


def test_a_full_disk_admits_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("hierfl.link.joining.replace_file", full)
    with east(tmp_path) as grid:
        address = grid.open()
        with pytest.raises(LinkError, match="cannot admit new nodes now"):
            enter(address, "kitchen")


def test_a_certificate_is_for_one_edge_and_one_name(tmp_path: Path) -> None:
    edges = [{"name": name, "devices": CHILDREN_OF[name], "least": 1} for name in CHILDREN_OF]
    certs = tmp_path / "certs"
    added = ["east/kitchen", "east/hall", "west/barn"]
    make_certificates(make_config({"edges": edges}), certs, add=added)

    def shown(name: str) -> ParentCredentials:
        return NodeIdentity.from_folder(certs, name).make_parent_credentials("east")

    def enter(name: str, certificate: str) -> str:
        entry = pb.Entry(name=name)
        return register_at_parent(
            address, entry, LIMIT_S, shown(certificate), connect_timeout=1.0
        ).name

    def verdict(name: str, certificate: str) -> str:
        return probe_parent(address, hello(name), LIMIT_S, shown(certificate)).reason

    revoked = RevocationList(certs / "revoked", False)
    credentials = NodeIdentity.from_folder(certs, "east")
    with east(tmp_path, credentials=credentials, revoked=revoked) as grid:
        address = grid.open()
        assert enter("kitchen", "kitchen") == "pi-2"
        assert verdict("pi-2", "kitchen") == ""
        assert "its certificate is for 'kitchen'" in verdict("pi-0", "kitchen")
        assert verdict("pi-2", "hall") == "the name pi-2 was given to 'kitchen'"
        assert verdict("pi-2", "pi-2") == "the name pi-2 was given to 'kitchen'"
        assert enter("pi-2", "pi-2") == "pi-1"  # it comes later than who has its name
        with pytest.raises(PeerRefused, match="the certificate of 'barn' is not for east"):
            enter("barn", "barn")
        with pytest.raises(PeerRefused, match="its certificate is for 'barn'"):
            enter("kitchen", "barn")
        (certs / "revoked").write_text("kitchen\n")
        assert verdict("pi-2", "kitchen") == "the certificate of kitchen is revoked"
        with pytest.raises(PeerRefused, match="the certificate of kitchen is revoked"):
            enter("kitchen", "kitchen")


@pytest.mark.parametrize("text", ["garden", "east/", "east/-x", "/x", "cloud/x", "north/x"])
def test_a_device_that_cannot_be_added_is_named(text: str, tmp_path: Path) -> None:
    edges = [{"name": "east", "devices": "any"}, {"name": "north", "devices": 2}]
    with pytest.raises(ConfigError, match="--add"):
        make_certificates(make_config({"edges": edges}), tmp_path / "certs", add=[text])
