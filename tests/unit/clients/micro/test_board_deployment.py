"""Topologies with boards in containers and on machines."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from hierfl.config import Config, load_config
from hierfl.config.reach import EdgeReach
from hierfl.deploy.containers.compose import render_compose_file
from hierfl.deploy.ssh.fleet import HostFleet
from hierfl.errors import ConfigError
from tests.support.boards.boards import make_topology

TOPOLOGY = Path("topology.yaml")
REAL_GATEWAY = "edges.0.gateway.address=192.0.2.20:4702"
SERIAL_BOARD = "edges.0.gateway.serial={b-2: /dev/ttyACM0}"


@pytest.fixture(autouse=True)
def topology() -> None:
    keys = make_topology(Path("data"), failover={}, cloud={"address": "127.0.0.1:4700"})
    keys["edges"][0] |= {"address": "127.0.0.1:4701", "devices": ["pi", "b-1", "b-2"]}
    keys["edges"].append({"name": "barn", "address": "127.0.0.1:4703", "devices": ["pc"]})
    TOPOLOGY.write_text(yaml.safe_dump(keys))


def compose(*sets: str) -> dict[str, Any]:
    return yaml.safe_load(render_compose_file(TOPOLOGY, sets))


def load_service_config(service: dict[str, Any]) -> Config:
    words = service["command"]
    return load_config(TOPOLOGY, [words[i + 1] for i, word in enumerate(words) if word == "--set"])


def test_with_failover_only_a_board_stays_with_its_edge() -> None:
    reach = EdgeReach(load_config(TOPOLOGY))
    assert (reach.list_edges("b-1"), reach.list_edges("pi")) == (("shed",), ("shed", "barn"))


def test_boards_without_an_address_get_containers() -> None:
    services = compose()["services"]
    assert load_service_config(services["shed"]).edges[0].gateway.address == "0.0.0.0:9401"
    assert load_service_config(services["b-1"]).edges[0].gateway.address == "shed:9401"
    assert services["b-1"]["networks"] == ["shed"] and "ports" not in services["shed"]


def test_real_boards_get_a_published_port_or_their_cable() -> None:
    project = compose(REAL_GATEWAY, SERIAL_BOARD, "security.certs=certs")
    shed = project["services"]["shed"]
    assert [*project["services"]] == ["cloud", "shed", "pi", "barn", "pc"]
    assert shed["ports"] == ["192.0.2.20:4702:9401"]
    assert shed["devices"] == ["/dev/ttyACM0:/dev/ttyACM0"]
    assert project["networks"][shed["networks"][-1]] == {}  # an internal one publishes nothing
    with pytest.raises(ConfigError, match="need certificates outside the containers"):
        compose(REAL_GATEWAY)


def preview_deployment(nodes: list[str], *sets: str) -> None:
    hosts = {"hosts": [{"name": "hub", "python": "/usr/bin/python3", "nodes": nodes}]}
    Path("hosts.yaml").write_text(yaml.safe_dump(hosts))
    config = load_config(TOPOLOGY, ["security.insecure=true", *sets])
    HostFleet(config, Path("hosts.yaml")).print_desired_state(None, None, units=True)


def test_a_deployed_edge_serves_its_boards(capsys: pytest.CaptureFixture) -> None:
    nodes = ["cloud", "shed", "barn", "pi", "pc"]
    preview_deployment(nodes, REAL_GATEWAY, SERIAL_BOARD)
    printed = capsys.readouterr().out
    assert "the boards b-1, b-2" in printed and "No host runs" not in printed
    assert printed.count("DeviceAllow=char-ttyACM rw") == 1

    local = "edges.0.gateway.address=127.0.0.1:4702"
    preview_deployment([*nodes, "b-1", "b-2"], local)
    printed = capsys.readouterr().out
    assert "hierfl-device@b-1.service" in printed and "dialout" not in printed
    with pytest.raises(ConfigError, match="b-2 cannot find its gateway"):
        preview_deployment([*nodes, "b-1"], local)
    with pytest.raises(ConfigError, match="b-2 is at a serial port"):
        preview_deployment([*nodes, "b-2"], REAL_GATEWAY, SERIAL_BOARD)
