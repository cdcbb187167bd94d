"""An address that a node cannot have yet is waited for."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.edge import main as edge
from hierfl.errors import LinkError
from hierfl.link import bind
from hierfl.link import link_pb2 as pb
from hierfl.link.bind import wait_for_address
from hierfl.planning.plan import resolve_config


def test_a_port_that_another_process_still_has_is_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bind, "BIND_POLL_S", 0.01)
    other = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{other.getsockname()[1]}"
    said: list[str] = []

    def say(line: str) -> None:
        said.append(line)
        other.close()

    wait_for_address(address, report=say)
    assert said == [f"waiting to listen at {address}: the port is in use"]


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("nowhere.invalid:0", "nowhere.invalid does not resolve"),
        ("192.0.2.1:0", "this machine does not have that address"),
    ],
)
def test_an_address_that_never_comes_is_worth_another_start(address: str, reason: str) -> None:
    said: list[str] = []
    with pytest.raises(LinkError, match=f"cannot listen at {address}: {reason}") as caught:
        wait_for_address(address, patience=0.0, report=said.append)
    assert caught.value.exit_code == 1 and len(said) <= 1


def test_an_edge_waits_for_a_port_that_was_taken_since_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    config = resolve_config(load_config(None, [f"edges.0.address={address}"]))

    class Client:
        best = 0
        missed_end = False

        def __init__(self, on_welcome: Callable[[pb.Welcome], None], **_: object) -> None:
            self.on_welcome = on_welcome

        def serve(self) -> None:
            other = socket.create_server(("127.0.0.1", int(address.rpartition(":")[2])))
            threading.Timer(0.1, other.close).start()
            self.on_welcome(pb.Welcome(run="one", max_frame=1 << 20))

        def progress(self, data: bytes) -> None:
            """Nobody listens."""

    monkeypatch.setattr(bind, "BIND_POLL_S", 0.01)
    monkeypatch.setattr("hierfl.edge.shell.EdgeShell.client_class", Client)
    edge.run(config, config.edges[0].name, tmp_path)
    assert f"waiting to listen at {address}: the port is in use" in caplog.text
