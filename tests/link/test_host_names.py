"""Links resolve names as the system does, at both ends, and anew for each connection."""

from __future__ import annotations

import socket

import grpc
import pytest

from hierfl.config import load_config
from hierfl.errors import LinkError, ParentUnreachable
from hierfl.flower.scripts.endpoints import wait_for_server
from hierfl.link.connector import ParentConnector
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.host_names import resolve_target
from hierfl.link.link_grid import LinkGrid
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from tests.link.trees import LIMIT_S, echoing, heard


@pytest.fixture
def hosts(monkeypatch):
    """The addresses of names that only the system knows."""
    known = {}
    getaddrinfo = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        if host.endswith((".local", ".test")) and host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        addresses = known.get(host, [host])
        return [
            entry for address in addresses for entry in getaddrinfo(address, *arguments, **options)
        ]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return known


def test_a_child_follows_a_name_whose_address_changes(hosts):
    hosts["hub.test"] = ["127.0.0.2"]
    with LinkGrid("hub.test:0", ["a"], heartbeat=0.2) as grid:
        leaf = echoing(grid.open())
        assert heard(grid, "x") == ["a heard x"]
        hosts["hub.test"] = ["127.0.0.3"]
        while not grid.faults().reconnects:
            assert heard(grid, "y") == ["a heard y"]
    assert leaf.join() is None


def test_a_name_with_addresses_of_both_families_leads_to_the_one_that_listens(hosts):
    hosts["hub.test"] = ["::1", "127.0.0.1"]
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        address = grid.open().replace("127.0.0.1", "hub.test")
        assert ParentConnector(address, "a").is_parent_listening()


def test_a_link_local_address_keeps_its_interface(hosts):
    hosts["hub.local"] = ["fe80::1%1"]
    assert resolve_target("hub.local:80") == "ipv6:[fe80::1%251]:80"


def test_a_name_that_does_not_resolve_is_an_absent_parent_and_is_named(hosts):
    child = EnrolmentClient("hub.local:4700", "a", patience=0.1)
    assert not child.is_parent_listening() and not child.is_parent_ready()
    with pytest.raises(ParentUnreachable, match=r"hub\.local does not resolve"):
        child.enrol(b"{}")
    assert "hub.local does not resolve" in str(echoing(child.address, patience=0.1).join())
    with LinkGrid(child.address, ["a"]) as grid, pytest.raises(LinkError, match="does not resolve"):
        grid.open()


def test_a_script_verifies_its_server_by_name_and_not_by_address(hosts, tmp_path):
    make_certificates(load_config(None), tmp_path / "certs")
    east = NodeIdentity.from_folder(tmp_path / "certs", "east")
    hosts["east"] = hosts["west"] = ["127.0.0.1"]
    tls = grpc.ssl_server_credentials([(east.key, east.certificate)])
    with LinkGrid("127.0.0.1:0", ["a"], server_tls=tls) as grid:
        port = grid.open().rpartition(":")[2]
        assert wait_for_server(f"east:{port}", east.ca, patience=LIMIT_S)["server_tls"]
        with pytest.raises(LinkError, match="not valid for 'west'"):
            wait_for_server(f"west:{port}", east.ca, patience=LIMIT_S)
