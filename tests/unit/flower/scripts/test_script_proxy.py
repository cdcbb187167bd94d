"""Scripts use the proxy of their environment, as Flower's do."""

import os

import grpc
import pytest

from hierfl.config import load_config
from hierfl.errors import ConfigError, LinkError
from hierfl.flower.scripts.endpoints import wait_for_server
from hierfl.link.link_grid import LinkGrid
from hierfl.link.proxy import find_environment_proxy
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from tests.link.http_proxy import Proxy
from tests.link.trees import LIMIT_S, echoing, say, text
from tests.support.machines.ports import reserve_address


@pytest.fixture
def proxy(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with Proxy("") as made:
        yield made


@pytest.mark.parametrize(
    ("host", "variables"),
    [
        ("127.0.0.1", "https_proxy=http://{}"),
        ("127.0.0.1", "http_proxy=http://{}/"),
        ("127.0.0.1", "HTTPS_PROXY=http://{}"),
        ("127.0.0.1", "https_proxy=socks5://{}"),
        ("127.0.0.1", "https_proxy={}"),
        ("127.0.0.1", "grpc_proxy= https_proxy=http://{}"),
        ("127.0.0.1", "grpc_proxy=http://{} no_proxy=a,127.0.0.0/8"),
        ("127.0.0.1", "grpc_proxy=http://{} no_proxy=127.0.0.1 no_grpc_proxy=a"),
        ("localhost", "https_proxy=http://{} no_proxy=LOCALHOST"),
        ("localhost", "https_proxy=http://{} no_proxy=*"),
        ("localhost", "https_proxy=http://{} no_proxy=127.0.0.1,"),
    ],
)
def test_the_variables_mean_what_they_mean_to_grpc(host, variables, proxy, monkeypatch):
    for variable in variables.format(proxy.address).split():
        monkeypatch.setenv(*variable.split("="))
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        proxy.target = grid.open()
        with grpc.insecure_channel(proxy.target.replace("127.0.0.1", host)) as channel:
            grpc.channel_ready_future(channel).result(LIMIT_S)
    assert bool(find_environment_proxy(host)) == bool(proxy.asked)


def test_tls_verifies_the_server_behind_a_proxy(proxy, monkeypatch, tmp_path):
    monkeypatch.setenv("https_proxy", f"http://{proxy.address}")
    make_certificates(load_config(None, ["edges=[{name: localhost, devices: 1}]"]), tmp_path / "c")
    own = NodeIdentity.from_folder(tmp_path / "c", "localhost")
    tls = grpc.ssl_server_credentials([(own.key, own.certificate)])
    closed = reserve_address()
    named = closed.replace("127.0.0.1", "localhost")
    with LinkGrid("127.0.0.1:0", ["a"], server_tls=tls) as grid:
        proxy.target = grid.open()
        leaf = echoing(named, **wait_for_server(named, own.ca, patience=LIMIT_S))
        assert text(grid.send_and_receive([say("x", 1)])[0]) == "a heard x"
        with pytest.raises(LinkError, match="not valid for"):
            wait_for_server(closed.replace(".1:", ".2:"), own.ca, patience=LIMIT_S)
        with pytest.raises(ConfigError, match="uses TLS"):
            wait_for_server(named, None, patience=LIMIT_S)
    assert leaf.join() is None


def test_a_server_to_which_the_proxy_does_not_lead_is_reached_directly(proxy, monkeypatch):
    monkeypatch.setenv("https_proxy", f"http://{proxy.address}")
    proxy.target = reserve_address()
    with LinkGrid("127.0.0.1:0", ["a"]) as grid:
        assert wait_for_server(grid.open(), None, patience=LIMIT_S)["proxy"] is None
    assert proxy.asked


def test_the_error_names_the_proxy_without_its_password(proxy, monkeypatch, caplog):
    closed = reserve_address()
    monkeypatch.setenv("https_proxy", f"http://ana:sesame@{closed}")
    with pytest.raises(LinkError, match=f"no server at .* the proxy at {closed}") as raised:
        wait_for_server(reserve_address(), None, patience=0.1)
    assert "sesame" not in f"{raised.value} {caplog.text}"
