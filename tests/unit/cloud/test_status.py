"""What is told of nodes that go, and what `hierfl status` shows."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from hierfl.cloud.awaited_nodes import (
    NOTIFY_DELAY_S,
    describe_awaited_nodes,
    describe_awaited_replies,
)
from hierfl.cloud.node_notifier import NodeNotifier
from hierfl.cloud.notify import open_notifier
from hierfl.cloud.status import StatusFileWriter
from hierfl.cloud.views.base import EdgePresence, EdgeProgress, Listening
from hierfl.cloud.views.state import RunPhase, RunState
from hierfl.config import load_config
from hierfl.errors import ConfigError, IncompatibleReleaseError
from hierfl.runs.locks import hold_lock
from hierfl.runs.status import format_status, read_status
from hierfl.telemetry.progress import DevicesAttached, DeviceStates, NodeProgress, RepliesAwaited
from hierfl.units import format_time

CONFIG = load_config(None, [])


@pytest.fixture
def keeper(tmp_path: Path) -> StatusFileWriter:
    state = RunState(CONFIG, date=lambda: 10.0)
    states = (("east-0", "late", 50.0, ""), ("mallory", "late", 1.0, ""), ("east-1", "x", 1.0, ""))
    state.update(EdgeProgress("cloud", DevicesAttached(1, 2, ("west",))))
    state.handle(EdgeProgress("east", DeviceStates(states)))
    state.handle(Listening("127.0.0.1:7"))
    return StatusFileWriter(state, tmp_path)


def test_a_run_s_status(keeper: StatusFileWriter, tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("")
    keeper._update_status()
    status = read_status(tmp_path)
    assert (status["state"], status["round"], status["address"]) == ("stopped", 1, "127.0.0.1:7")
    east, west = status["edges"]
    assert (east["state"], west["state"]) == ("attached", "missing")
    assert [(d["name"], d["state"], d["since"]) for d in east["devices"]] == [
        ("east-0", "late", 50.0)
    ], "who is none of its devices, and what is no state, is left out"
    assert any(line.startswith("  east-0       late since") for line in format_status(status))
    assert format_status(status)[1].startswith("the cloud is not running; at 20")
    with hold_lock(tmp_path / ".lock", "the run"):
        running = read_status(tmp_path)
    assert running["state"] == "running"
    assert re.match(
        r"waiting for west since .* \(start it .* cannot reach cloud", format_status(running)[1]
    )
    assert format_status(running)[2].startswith("east         attached since")
    later = running["written"] + 60
    assert format_status(running, later)[1].startswith("the cloud does not respond; at 20")


def test_of_a_finished_run_no_nodes_are_shown(keeper: StatusFileWriter, tmp_path: Path) -> None:
    keeper._update_status()
    (tmp_path / "summary.json").write_text("{}")
    assert len(format_status(read_status(tmp_path))) == 1


def test_a_model_that_has_forgotten_something_is_shown_without_its_figures():
    worse = {"metric": "loss", "now": None, "former": None, "reason": "the data lack a class"}
    status = {"name": "pumps", "state": "finished", "training": True, "round": 8, "rounds": 8}
    status |= {"figures": "accuracy 100%", "edges": [], "running": False}
    assert "100%" in format_status(status)[0]
    assert "100%" not in "".join(format_status(status | {"worse_than_former": worse}))


def test_an_app_that_only_asks_has_no_rounds(keeper: StatusFileWriter, tmp_path: Path) -> None:
    keeper._update_status()
    sent = {f"{child}_{way}": 0 for child in ("device", "edge") for way in ("up", "down")}
    summary = {"bytes": sent, "messages_down": 3, "failures": {"node-1": "KeyError: 1"}}
    (tmp_path / "summary.json").write_text(json.dumps(summary))
    head, failure = format_status(read_status(tmp_path))
    assert head.endswith("finished, 3 messages, no rounds of training")
    assert failure == "node-1 failed: KeyError: 1"


def test_the_status_of_a_later_release_is_refused_by_name(tmp_path):
    (tmp_path / "config.yaml").write_text("format: 99\nrelease: 9.1\nname: far\n")
    (tmp_path / "status.json").write_text('{"new": true}')
    with pytest.raises(IncompatibleReleaseError, match="has format 99 of") as caught:
        read_status(tmp_path)
    assert caught.value.hint == "Install hierfl 9.1."


def test_a_folder_without_a_run(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is not a run folder"):
        read_status(tmp_path)
    (tmp_path / "status.json").write_text("[")
    with pytest.raises(ConfigError, match=r"status\.json is damaged"):
        read_status(tmp_path)


def test_a_lasting_state_is_notified_once(tmp_path: Path) -> None:
    now = [0.0]
    state = RunState(CONFIG, date=lambda: now[0])
    notifier = NodeNotifier(state, tmp_path)
    state.handle(EdgePresence("east", True))

    def changes(at: float, event: NodeProgress | None = None) -> list[str]:
        now[0] = at
        if event is not None:
            state.handle(EdgeProgress("east", event))
        told = notifier._iter_state_changes(state.nodes["cloud"], at)
        return [line.split(" since")[0] for line in told]

    gone, there = (DevicesAttached(3 - len(names), 3, names) for names in (("east-0",), ()))
    assert changes(10.0, gone) == []
    assert changes(100.0) == [], "it has not come yet"
    assert changes(110.0, there) == changes(119.0) == []
    assert changes(120.0, gone) == changes(121.0) == [], "it may be back in a moment"
    assert changes(120.0 + NOTIFY_DELAY_S) == ["east-0 is missing"]
    assert changes(500.0) == []
    assert changes(600.0, there) == []
    assert changes(700.0) == ["east-0 is attached"]
    refused = DeviceStates((("east-0", "turned away", 800.0, "no column x"),))
    assert changes(900.0, refused) == ["east-0 is turned away"]


def test_an_absent_node_is_notified_once_over_all_runs(tmp_path: Path) -> None:
    """Also if it has gone between two runs, and however short they are."""
    config, said = load_config(None, ["repeat={every: 1h}"]), list[str]()
    (run := tmp_path / "1").mkdir()

    def watch(phase: RunPhase, *gone: str, lasted: float = 0.0) -> list[str]:
        state = RunState(config, date=lambda: time.time() - lasted)
        state.update(EdgeProgress("cloud", DevicesAttached(2, 2, ())))
        state.update(EdgeProgress("east", DevicesAttached(3 - len(gone), 3, gone)))
        state.phase = phase
        said.clear()
        StatusFileWriter(state, run)._write_file()
        NodeNotifier(state, run, said.append).report_changes()
        return [line.split(" since")[0] for text in said for line in text.splitlines()[1:]]

    assert watch("waiting", "east-0", lasted=100) == [], "it may be starting"
    assert watch("done") == []
    assert watch("paused", "east-0", lasted=100) == [], "each node starts anew"
    assert watch("paused", "east-0", lasted=1000) == ["east-0 is missing"]
    assert format_status(read_status(run))[-1].startswith("east-0       missing since")
    assert watch("done", "east-0") == []
    assert watch("done", "east-1") == ["east-0 is attached", "east-1 is missing"]


HOLD_REPEAT_LOCK = """
import os, pathlib, sys
from hierfl.runs.locks import keep_lock_until_exit
keep_lock_until_exit(pathlib.Path(sys.argv[1]))
os.execv(sys.executable, [sys.executable, "-Suc", "print(); input()"])
"""


@pytest.mark.medium
def test_the_status_of_repeated_runs_says_when_the_cloud_is_gone(tmp_path: Path) -> None:
    (run := tmp_path / "1").mkdir()
    state = RunState(load_config(None, ["repeat={every: 1h}"]))
    StatusFileWriter(state, run)._write_file()
    (run / "summary.json").write_text("{}")
    state.pause("run 2")
    StatusFileWriter(state, run)._write_file()
    assert "cloud_running" not in read_status(run), "without a lock, nothing is known"
    command = [sys.executable, "-c", HOLD_REPEAT_LOCK, str(tmp_path / ".repeat.lock")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cloud:
        assert cloud.stdout and cloud.stdout.readline()
        running = read_status(run)
        cloud.kill()
    assert running["cloud_running"] and "pause" in running
    assert format_status(read_status(run))[1:] == [
        "no further run begins, because the cloud is not running: start it again"
    ]


def missing(state: RunState, now: float) -> list[str]:
    """Return the names in each line about whom the run waits for."""
    lines = [line.split(" (")[0] for line in describe_awaited_nodes(state, Path("/nowhere"), now)]
    return [", ".join(re.findall(r"(\S+) since", line)) for line in lines]


def test_missing_nodes_are_listed_for_each_parent() -> None:
    now = [0.0]
    edges = "[{name: e, devices: 2}, {name: w, devices: 1}]"
    state = RunState(load_config(None, [f"edges={edges}"]), date=lambda: now[0])

    def told(parent: str, *names: str) -> list[str]:
        now[0] += NOTIFY_DELAY_S
        state.update(EdgeProgress(parent, DevicesAttached(0, 0, names)))
        return missing(state, now[0] + NOTIFY_DELAY_S)

    assert missing(state, 100.0) == []
    assert told("cloud", "e", "w") == ["e, w"]
    assert told("cloud") == []
    assert told("e", "e-1") == ["e-1"]
    assert told("w", "w-0", "e-0", "x") == ["e-1", "w-0"]
    assert told("e") == ["w-0"]
    assert told("cloud", "w") == ["w"], "of the devices of a missing edge nothing is known"
    assert missing(state, now[0]) == [], "it may be back in a moment"


def test_missing_nodes_are_reported_with_a_remedy(tmp_path: Path) -> None:
    config = load_config(None, ['edges=[{name: e, address: "10.0.0.5:47", devices: 2}]'])
    state = RunState(config, date=lambda: 0.0)
    state.handle(EdgePresence("e", True))
    state.handle(EdgeProgress("e", DevicesAttached(1, 2, ("e-1",))))
    since = f"e-1 since {format_time(0)}"
    assert describe_awaited_nodes(state, tmp_path, NOTIFY_DELAY_S) == (
        f"{since} (start it on its machine; if it runs, its log says why it cannot reach e at "
        "10.0.0.5:47)",
    )
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "e-1.log").write_text("")
    assert describe_awaited_nodes(state, tmp_path, NOTIFY_DELAY_S) == (
        f"{since} (see {tmp_path}/logs/e-1.log)",
    )
    refused = DeviceStates((("e-0", "turned away", 0.0, "no column x"),))
    state.handle(EdgeProgress("e", refused))
    (line,) = describe_awaited_nodes(state, tmp_path, NOTIFY_DELAY_S)
    assert line.startswith(f"e-0 turned away since {format_time(0)}: no column x, e-1 ")


def test_devices_that_may_leave_are_waited_for_if_they_are_too_few() -> None:
    now = [1.0]
    config = load_config(None, ["edges=[{name: e, devices: 3, least: 1}]"])
    state = RunState(config, date=lambda: now[0])
    state.handle(EdgePresence("e", True))
    state.handle(EdgeProgress("e", DevicesAttached(1, 3, ("e-0", "e-2"))))
    assert describe_awaited_nodes(state, Path("/nowhere"), 100.0) == ()
    now[0] = 6.0
    state.handle(EdgeProgress("e", DevicesAttached(0, 3, ("e-0", "e-1", "e-2"))))
    (line,) = describe_awaited_nodes(state, Path("/nowhere"), 100.0)
    assert line.startswith(f"1 more device at e since {format_time(6)} (start")


def test_a_command_reads_what_has_changed(tmp_path: Path) -> None:
    with open_notifier(f"cat >> {tmp_path / 'told'}") as tell:
        tell("pi-5 is missing")
        tell("pi-5 is back")
    assert (tmp_path / "told").read_text() == "pi-5 is missing\npi-5 is back\n"


def test_a_failing_command_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with open_notifier("exit 3") as tell:
        tell("x")
    assert "notify failed" in caplog.text


def test_a_webhook_is_posted_to() -> None:
    """Also after an answer that is not HTTP, and at an address with a space."""
    heard: list[Any] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            heard.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            if len(heard) == 1:
                self.wfile.write(b"hello\r\n")
                return
            self.send_response(204 if self.path == "/my%20hook" else 404)
            self.end_headers()

        def log_message(self, *arguments: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Hook) as server:

        def answer_twice() -> None:
            server.handle_request()
            server.handle_request()

        thread = threading.Thread(target=answer_twice)
        thread.start()
        with open_notifier(f"http://127.0.0.1:{server.server_port}/my hook") as tell:
            tell("pi-5 is missing")
            tell("pi-5 lacks M\udce4rz.csv")  # Latin-1; strict JSON has no lone surrogates
        thread.join(20)
    assert heard == [{"text": "pi-5 is missing"}, {"text": "pi-5 lacks M\\udce4rz.csv"}]


def test_a_run_in_memory_has_no_nodes_to_show(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("")
    assert format_status(read_status(tmp_path)) == ["stopped"]
    (tmp_path / "summary.json").write_text("{}")
    assert format_status(read_status(tmp_path)) == ["finished"]


@pytest.mark.parametrize(
    ("keys", "parent", "gone", "awaited"),
    [
        ([], "cloud", ["w"], ["w"]),
        (["quorum.edges=0.5"], "cloud", ["w"], []),
        (["quorum.edges=0.5"], "cloud", ["e", "w"], ["e, w"]),
        (["quorum.edges=0.5", "quorum.round_timeout=60"], "cloud", ["w"], ["w"]),
        (["quorum.devices=0.5"], "e", ["e-1"], []),
        (["quorum.devices=0.5"], "e", ["e-0", "e-1"], ["e-0, e-1"]),
        (["quorum.edges=0.5"], "e", ["e-1"], []),
        (["cloud.min_edges=1"], "e", ["e-1"], []),
        (["cloud.min_edges=2"], "e", ["e-1"], ["e-1"]),
    ],
)
def test_a_run_does_not_wait_for_nodes_that_its_quorum_does_not_need(keys, parent, gone, awaited):
    edges = "edges=[{name: e, devices: 2}, {name: w, devices: 1}]"
    state = RunState(load_config(None, [edges, *keys]), date=lambda: 0.0)
    for edge in ("e", "w"):
        state.handle(EdgePresence(edge, True))
    state.update(EdgeProgress(parent, DevicesAttached(2 - len(gone), 2, tuple(gone))))
    assert missing(state, 100.0) == [", ".join(gone)], "before the training"
    state.phase = "training"
    assert missing(state, 100.0) == awaited


def test_an_awaited_edge_stands_for_the_devices_that_it_waits_for() -> None:
    state = RunState(CONFIG)

    def report(parent: str, awaited: RepliesAwaited) -> list[str]:
        state.update(EdgeProgress(parent, awaited))
        return [line.split(" since")[0] for line in describe_awaited_replies(state)]

    state.handle(EdgePresence("east", True))
    vote = RepliesAwaited(ballots=(("east-1", 5.0), ("stranger", 5.0)))
    assert report("east", vote) == [], "the cloud has gone on without the edge"
    edge = RepliesAwaited((("east", 5.0),))
    assert report("cloud", edge) == ["east-1: no ballot for the vote"]
    state.handle(EdgePresence("east", False))
    assert report("cloud", edge) == ["east: no reply"]
