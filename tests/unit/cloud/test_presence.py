"""An edge tells the cloud how many of its devices are there."""

from __future__ import annotations

import json
import threading
import time
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import pytest
from flwr.clientapp import ClientApp

from hierfl.clients import main as device_main
from hierfl.cloud import main as cloud_main
from hierfl.cloud.observers import LinkEventAdapter
from hierfl.cloud.views.base import EdgePresence, EdgeProgress, Event, View, Waiting
from hierfl.cloud.views.page import content
from hierfl.cloud.views.state import RunState
from hierfl.config import load_config
from hierfl.config.digest import compute_config_digest
from hierfl.edge import main as edge_main
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link.link_grid import LinkGrid
from hierfl.planning.plan import resolve_config
from hierfl.process.ports import PortReservations
from hierfl.runs.status import format_status, read_status
from hierfl.telemetry.presence import ChildPresence
from hierfl.telemetry.progress import (
    DevicesAttached,
    DeviceStates,
    ForwardedProgress,
    NodeProgress,
    StepDone,
    encode_progress_json,
)

LIMIT = 60


def test_connecting_devices_are_reported_to_the_cloud(tmp_path: Path) -> None:
    with PortReservations() as ports:
        upper = ports.reserve_port("cloud.address", "127.0.0.1:0")
        lower = ports.reserve_port("edges.0.address", "127.0.0.1:0")
        sets = [f"cloud.address={upper}", f"edges=[{{name: e, address: '{lower}', devices: 2}}]"]
        config = resolve_config(load_config(None, sets))
        told: SimpleQueue[tuple[str, bytes]] = SimpleQueue()
        cloud = LinkGrid(
            upper,
            ["e"],
            plan=compute_config_digest(config).to_text(),
            on_progress=lambda *news: told.put(news),
        )
        edge = threading.Thread(target=edge_main.run, args=(config, "e", tmp_path))
        devices = [
            threading.Thread(target=LinkClient(lower, name, ClientApp()).serve)
            for name in ("e-0", "e-1")
        ]

        def wait_for(here: int) -> None:
            while (news := told.get(timeout=LIMIT)) != ("e", _news(here)):
                assert json.loads(news[1]).get("devices", -1) < here, news

        with cloud:
            cloud.open()
            edge.start()
            wait_for(0)
            for here, device in enumerate(devices, start=1):
                device.start()
                wait_for(here)
        for thread in (edge, *devices):
            thread.join(LIMIT)
            assert not thread.is_alive()


def test_a_device_that_was_not_started_is_named_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hierfl.cloud.awaited_nodes.NOTIFY_DELAY_S", 0.0)
    monkeypatch.setattr("hierfl.process.log_throttle.MIN_REPEAT_INTERVAL_S", 0.2)
    for name in ("pi-1", "pi-2"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "rows.csv").write_text("a,b\n" + "1,2\n3,5\n" * 9)
    out, said = tmp_path / "run", SimpleQueue[str]()
    out.mkdir()
    (out / "config.yaml").write_text("")

    class Log(View):
        def handle(self, event: Event) -> None:
            if isinstance(event, Waiting):
                said.put(event.line)

    with PortReservations() as ports:
        upper = ports.reserve_port("cloud.address", "127.0.0.1:0")
        lower = ports.reserve_port("edges.0.address", "127.0.0.1:0")
        config = resolve_config(
            load_config(
                None,
                [
                    "task=reconstruction",
                    "model={autoencoder: {hidden: [1]}}",
                    f"data.root={tmp_path}/{{name}}",
                    "data.partition.kind=own",
                    "data.dataset={csv: {files: '*.csv'}}",
                    "algorithm={edge_steps: 1, rounds: 1}",
                    f"cloud.address={upper}",
                    f"edges=[{{name: house, address: '{lower}', devices: [pi-1, pi-2]}}]",
                ],
            )
        )
        state = RunState(config, [Log()])
        nodes = {
            "cloud": partial(cloud_main.run_cloud_node, config, out, state),
            "house": partial(edge_main.run, config, "house", tmp_path / "state"),
            "pi-1": partial(device_main.run, config, ["pi-1"], tmp_path / "state"),
            "pi-2": partial(device_main.run, config, ["pi-2"], tmp_path / "state"),
        }
        threads = {name: threading.Thread(target=run, daemon=True) for name, run in nodes.items()}
        for name in ("cloud", "house", "pi-1"):
            threads[name].start()
        while "still waiting for pi-2 since " not in (line := said.get(timeout=LIMIT)):
            pass
        # The edge's deadline can arrive after this line, or move when pi-1 attaches.
        told = line.removeprefix("still waiting for ").partition(", until ")[0]
        assert told.endswith(f"its log says why it cannot reach house at {lower})")

        def is_told(lines) -> bool:
            return len(lines or ()) == 1 and lines[0].startswith(f"{told}, until ")

        while not (
            is_told(read_status(out).get("awaited"))
            and is_told(content.build_current_values(state)["awaited"])
        ):
            time.sleep(0.05)
        shown = format_status(read_status(out))
        assert any(line.startswith(f"waiting for {told}, until ") for line in shown)
        assert [line.split(" since")[0] for line in shown[-3:]] == [
            "house        attached",
            "  pi-1         attached",
            "  pi-2         missing",
        ]
        devices = {
            device["name"]: device["state"]
            for device in content.build_current_values(state)["edges"][0]["devices"]
        }
        assert devices == {"pi-1": "waiting", "pi-2": "missing"}
        threads["pi-2"].start()
        for thread in threads.values():
            thread.join(LIMIT)
            assert not thread.is_alive()


def _news(here: int) -> bytes:
    missing = ["e-0", "e-1"][here:]
    return json.dumps({"devices": here, "of": 2, "missing": missing}).encode()


def test_edge_reports_reach_the_cloud_and_the_views() -> None:
    seen: list[Event] = []

    class Seen(View):
        def handle(self, event: Event) -> None:
            seen.append(event)

    config = load_config(None, ["edges=[{name: e, devices: 2}, {name: f, devices: 2}]"])
    state = RunState(config, [Seen()])
    observers = LinkEventAdapter(state, Path("/nowhere"))
    said: list[NodeProgress] = [
        DevicesAttached(2, 2),
        DeviceStates((("e-0", "late", 15.0, "3 steps"),)),
        StepDone(1, 2, 3.0, 2, 99),
    ]
    for progress in said:
        observers.handle_progress("e", encode_progress_json(progress))
    observers.handle_progress("e", b"no progress")
    observers.handle_progress("e", encode_progress_json(ForwardedProgress("f", said[0])))
    assert seen == [EdgeProgress("e", progress) for progress in said]
    assert state.nodes["e-0"].state == ChildPresence("e-0", "late", 15.0, "3 steps")


def test_views_learn_which_children_connect_to_a_region() -> None:
    seen: list[Event] = []

    class Seen(View):
        def handle(self, event: Event) -> None:
            seen.append(event)

    edges = "[{name: a, devices: 1}, {name: b, devices: 1}]"
    config = load_config(None, [f"edges=[{{name: r, edges: {edges}}}]"])
    state = RunState(config, [Seen()])
    observers = LinkEventAdapter(state, Path("/nowhere"))
    for missing in (("a", "b"), ("b",), ("b",), ("a", "b")):
        observers.handle_progress(
            "r", encode_progress_json(DevicesAttached(2 - len(missing), 2, missing))
        )
    assert seen == [EdgePresence("a", True), EdgePresence("a", False)]
    assert [state.nodes[name].has_joined for name in ("a", "b")] == [True, False]
