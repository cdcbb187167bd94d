"""The folder of `hierfl flower up` has one owner at a time, and nothing in it stops the next."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import hierfl, started
from tests.support.waiting.events import line_with


@pytest.mark.slow
def test_whatever_a_power_failure_has_left_the_nodes_start_again(tmp_path: Path) -> None:
    for name in ("up.lock", "up.txt"):
        (tmp_path / name).write_bytes(b"\xff")
    device = (
        "flower",
        "up",
        "device",
        "--name",
        "a",
        "--edge",
        "127.0.0.1:1",
        "--home",
        str(tmp_path),
    )
    down = ("flower", "down", "--home", str(tmp_path))
    assert hierfl(*down).returncode == 2
    with started(*device) as up:
        line_with(up, "not up: SuperNode a is waiting for 127.0.0.1:1")
        second = hierfl(*device)
        assert second.returncode == 1
        assert f"{tmp_path} is in use by process {up.pid}" in second.stderr
        assert hierfl(*down).stdout == "down: SuperNode a\n"
        assert up.wait(30) == 130
    assert hierfl(*down).returncode == 2


@pytest.mark.slow
def test_a_port_that_another_process_uses_is_named(tmp_path: Path) -> None:
    """A connection to the port does not show that it is the SuperLink that was started."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with started("flower", "up", "cloud", "--address", address, "--home", str(tmp_path)) as up:
            assert up.stdout is not None
            assert up.stdout.readline() == (f"waiting to listen at {address}: the port is in use\n")
            other.close()
            line_with(up, f"up: SuperLink cloud at {address}")


@pytest.mark.medium
def test_an_address_that_no_certificate_has_is_refused(tmp_path: Path) -> None:
    """Flower would only say that the SuperLink is unavailable."""
    up = (
        "flower",
        "up",
        "cloud",
        "--home",
        str(tmp_path / "home"),
        "--address",
        "0.0.0.0:8000",
        "--certs",
    )
    refused = hierfl(*up, str(tmp_path))
    assert refused.returncode == 2 and "0.0.0.0:8000 is in no certificate" in refused.stderr


@pytest.mark.slow
def test_an_edge_that_starts_first_is_up_once_the_cloud_has_admitted_it(tmp_path: Path) -> None:
    with PortReservations() as ports:
        cloud, own = (ports.reserve_port("", "127.0.0.1:0") for _ in range(2))
        options = ["--name", "east", "--cloud", cloud, "--address", own, "--home", str(tmp_path)]
        with started("flower", "up", "edge", *options) as edge:
            line_with(edge, "not up: SuperNode east is waiting")
            with started("flower", "up", "cloud", "--address", cloud, "--home", f"{tmp_path}/c"):
                line_with(edge, "up: SuperLink east")
                assert "SuperNode ID" in (tmp_path / "logs/supernode-east.log").read_text()
