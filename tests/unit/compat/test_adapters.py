"""Former functions and classes without a successor still do their work."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp

from hierfl import LinkClient, LinkGrid
from hierfl.link.loop import LinkLoop

# A former module warns only at its first import, which an earlier test may have done.
pytestmark = pytest.mark.filterwarnings(r"ignore:hierfl\.\S+ is now:FutureWarning")


@pytest.mark.parametrize("devices", [1, 3])
def test_clients_with_former_streams_answer(devices: int) -> None:
    connect = import_module("hierfl.link.connections").streams_of(devices)
    names = [f"pi-{number}" for number in range(devices)]
    app = ClientApp()

    @app.query()
    def tell_name(message, context):
        return Message(RecordDict({"node": ConfigRecord(context.node_config)}), reply_to=message)

    with LinkLoop() as loop, ThreadPoolExecutor(devices) as pool:  # noqa: SIM117
        with LinkGrid("127.0.0.1:0", names) as grid:
            address = grid.open()
            for name in names:
                pool.submit(LinkClient(address, name, app, loop=loop, connect=connect).serve)
            grid.wait_for_children()
            requests = [Message(RecordDict(), node, "query") for node in grid.get_node_ids()]
            replies = list(grid.send_and_receive(requests))
    assert sorted(reply.content["node"]["name"] for reply in replies) == names


def test_the_former_transport_can_be_subclassed() -> None:
    class Silent(import_module("hierfl.link.transport").Transport):
        pass

    for method in ("is_attached", "transmit", "send", "drop", "disconnect"):
        assert callable(getattr(Silent(), method))


@pytest.mark.skipif(sys.platform == "win32", reason="needs cat")
def test_the_former_notifier_sends_in_order(tmp_path: Path) -> None:
    file = tmp_path / "messages.txt"
    with import_module("hierfl.cloud.notify").Notifier(f"cat >> '{file}'") as notifier:
        notifier.tell("first")
        notifier.tell("second")
    assert file.read_text() == "first\nsecond\n"
