"""Nodes that reach their parent only through an HTTP proxy."""

from __future__ import annotations

import socket
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.doctor.main import _check_node
from hierfl.deploy.doctor.network import check_connectivity, check_proxy_url
from hierfl.link.connector import ParentConnector
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.link.options import make_child_options
from hierfl.link.proxy import parse_proxy_url, warn_of_unusable_proxy
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from tests.link.http_proxy import Proxy
from tests.link.trees import (
    LIMIT_S,
    echoing,
    say,
    text,
)


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9")  # is never used
    monkeypatch.setenv("no_proxy", ".test")  # is ignored too
    with Proxy("") as made:
        yield made


def test_a_child_connects_through_its_proxy(proxy: Proxy) -> None:
    """The name of its parent need not resolve on its own machine."""
    url = f"http://{proxy.address}"
    with EnrolmentServer(ParentListener("127.0.0.1:0", ["a"])) as server:
        proxy.target = server.listener.address
        server.publish_summary(b"of all", lambda name, data: "")
        client = EnrolmentClient("edge.test:9701", "a", patience=LIMIT_S, proxy=url)
        assert client.enrol(b"own") == b"of all"
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        proxy.target = grid.open()
        leaf = echoing("edge.test:9701", proxy=url)
        assert text(grid.send_and_receive([say("x", 1)])[0]) == "a heard x"
    assert leaf.join() is None
    assert proxy.asked == "CONNECT edge.test:9701 HTTP/1.1"


def test_a_parent_on_the_same_machine_is_reached_directly() -> None:
    near = "{name: a, address: '127.0.0.1:1', devices: 1}"
    edges = f"edges=[{near}, {{name: b, address: 'b:1', devices: 1}}]"
    config = load_config(None, ["proxy=http://proxy:3128", edges, "security.insecure=true"])
    assert make_child_options(config, "a-0", None)["proxy"] is None
    assert make_child_options(config, "b-0", None)["proxy"] == "http://proxy:3128"


@pytest.mark.parametrize("written", ["p%40ss%2F", "p@ss%2F"])
def test_the_password_reaches_the_proxy(proxy: Proxy, written: str) -> None:
    with EnrolmentServer(ParentListener("127.0.0.1:0", ["a"])) as server:
        proxy.target = server.listener.address
        server.publish_summary(b"of all", lambda name, data: "")
        url = f"http://ana:{written}@{proxy.address}"
        EnrolmentClient("edge.test:9701", "a", patience=LIMIT_S, proxy=url).enrol(b"own")
    assert f"Proxy-Authorization: Basic {b64encode(b'ana:p@ss/').decode()}" in proxy.headers


def test_a_proxy_with_https_is_not_ignored_in_silence(caplog: pytest.LogCaptureFixture) -> None:
    warn_of_unusable_proxy.cache_clear()
    url = "https://ana:word@127.0.0.1:9"
    with EnrolmentServer(ParentListener("127.0.0.1:0", ["a"])) as server:
        server.publish_summary(b"of all", lambda name, data: "")
        EnrolmentClient(server.listener.address, "a", patience=LIMIT_S, proxy=url).enrol(b"own")
    assert "cannot use a proxy with https://" in caplog.text and "word" not in caplog.text
    assert check_proxy_url(load_config(None, [f"proxy={url}"])).severity == "warning"


def test_a_proxy_with_https_is_named_if_the_parent_does_not_resolve(caplog, monkeypatch) -> None:
    def fail(*arguments, **options):
        raise socket.gaierror("unknown name")

    warn_of_unusable_proxy.cache_clear()
    monkeypatch.setattr(socket, "getaddrinfo", fail)
    connector = ParentConnector("edge.test:9701", "a", proxy="https://127.0.0.1:9")
    assert not connector.is_parent_listening()
    assert "cannot use a proxy with https://" in caplog.text


def test_doctor_reaches_a_parent_with_tls_whose_name_only_the_proxy_resolves(
    proxy: Proxy, tmp_path: Path
) -> None:
    edges = "edges=[{name: e, address: 'edge.test:9701', devices: [a]}]"
    sets = [edges, f"proxy=http://{proxy.address}", f"security.certs={tmp_path}/certs"]
    config = load_config(None, sets)
    make_certificates(config, tmp_path / "certs")
    identity = NodeIdentity.from_folder(tmp_path / "certs", "e")
    with LinkGrid("127.0.0.1:0", ["a"], credentials=identity) as grid:
        proxy.target = grid.open()
        findings = _check_node(config, "a", model="", common="")
        found = {finding.subject: finding.severity for finding in findings}
        tunnel = parse_proxy_url(config.proxy)
        assert check_connectivity("e", "", "edge.test:9701", tunnel).severity == "ok"
    assert found["to e"] == "ok" and "name edge.test" not in found


def test_doctor_names_a_proxy_that_is_down() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        found = check_connectivity("e", "", "edge.test:1", parse_proxy_url(f"http://a:b@{address}"))
    assert found.severity == "failure" and f"proxy at {address} does not answer" in found.text
