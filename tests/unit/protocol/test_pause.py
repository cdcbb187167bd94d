"""Between two runs, children wait at their parent, and get the model that they have missed."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from hierfl.config import Config, load_config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.errors import ParentFailed, PeerRefused
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import run_waiter
from hierfl.link.child_state import EMPTY_REPLY
from hierfl.link.connector import CallCancelled, ParentConnector
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.frames import RELEASED
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from hierfl.link.options import make_child_options, make_idle_options
from hierfl.link.run_waiter import wait_for_run, wait_for_run_end
from hierfl.membership import idle, nat
from hierfl.rounds.between_runs import hold_children_between_runs
from hierfl.rounds.missed_model import fetch_parent_model
from tests.link.raw import Wire
from tests.link.trees import LIMIT_S, Leaf, echo_app
from tests.support.machines.ports import reserve_address


@pytest.fixture
def config() -> Config:
    """An edge has a free port."""
    address = reserve_address()
    return load_config(None, [f"edges.0.address={address}"])


def until(so: Callable[[], object]) -> None:
    end = time.monotonic() + LIMIT_S
    while not so():
        assert time.monotonic() < end
        time.sleep(0.01)


def test_children_wait_for_the_next_run_and_report_their_new_rows(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_waiter, "WAIT_POLL_S", 0.05)
    rows = {"east-0": 5, "east-1": 0}
    children = [
        threading.Thread(
            target=wait_for_run,
            args=(make_child_options(config, name, None), lambda name=name: rows[name]),
            kwargs={"nodes": lambda: ["east-2", "nobody"]},
            daemon=True,
        )
        for name in rows
    ]
    for child in children:  # before their parent is there
        child.start()
    with hold_children_between_runs(config, "east") as waiting:
        until(lambda: waiting.count_new_rows() == 5)
        rows["east-1"] = 7
        until(lambda: waiting.count_new_rows() == 12)
        until(lambda: waiting.get_names() == {"east-0", "east-1", "east-2"})
        assert all(child.is_alive() for child in children)
    for child in children:
        child.join(LIMIT_S)
        assert not child.is_alive()


def test_a_child_that_is_still_in_the_last_run_is_dismissed(config: Config) -> None:
    with hold_children_between_runs(config, "east"):
        client = LinkClient(config.address_of("east"), "east-0", echo_app("east-0"))
        assert isinstance(Leaf(client, "east-0").join(), ParentFailed)


def test_children_ask_again_for_the_model_when_their_parent_has_got_one(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_waiter, "WAIT_POLL_S", 0.05)
    asked = threading.Event()
    link = make_child_options(config, "east-0", None)
    child = threading.Thread(target=lambda: wait_for_run(link, on_connect=asked.set), daemon=True)
    with hold_children_between_runs(config, "east") as waiting:
        child.start()
        until(lambda: waiting.get_names() and asked.is_set())
        asked.clear()
        waiting.pause_server.request_reconnect()
        until(lambda: asked.is_set() and waiting.get_names())
    child.join(LIMIT_S)
    assert not child.is_alive()


def test_a_child_that_sits_out_waits_until_the_run_is_over(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = make_child_options(config, "east-0", None)
    child = threading.Thread(target=wait_for_run_end, args=(link,), daemon=True)
    tries: list[str] = []
    monkeypatch.setattr(
        run_waiter._EndlessRetryPolicy, "log_once", lambda self, line: tries.append(line)
    )
    with LinkGrid(link["address"], ["east-0"]) as grid:
        grid.open()
        child.start()
        until(lambda: tries)
    child.join(LIMIT_S)
    assert not child.is_alive()


def test_a_child_waits_until_its_edge_has_heard_of_a_run(config, monkeypatch):
    monkeypatch.setattr(run_waiter, "WAIT_POLL_S", 0.05)
    lines = []
    monkeypatch.setattr(
        run_waiter._EndlessRetryPolicy, "log_once", lambda _, line: lines.append(line)
    )
    link = make_child_options(config, "east-0", None)
    child = threading.Thread(target=wait_for_run, args=(link,), daemon=True)
    listener = ParentListener(link["address"], ["east-0"])
    with EnrolmentServer(listener, initial_reply=None) as enrolment:
        child.start()
        until(lambda: any(RELEASED in line for line in lines))
        assert child.is_alive()
        enrolment.set_initial_reply(EMPTY_REPLY)
        child.join(LIMIT_S)
        assert not child.is_alive()


def test_a_stranger_does_not_wait(config: Config) -> None:
    with (
        hold_children_between_runs(config, "east"),
        pytest.raises(PeerRefused, match="no child with the name 'x'"),
    ):
        wait_for_run(make_child_options(config, "east-0", None) | {"name": "x"})  # type: ignore[arg-type]


def test_a_device_gets_the_model_whose_end_it_has_missed(config: Config, tmp_path: Path) -> None:
    model, state = tmp_path / "east.model", tmp_path / "state"
    model.mkdir()
    weights = bytes(range(256)) * 5000  # more than one part
    (model / "model.safetensors").write_bytes(weights)
    (model / "model.json").write_text(json.dumps({"model_sha256": "ab"}))
    (model / "model.py").write_text("a module of the edge's")
    link, kept = make_child_options(config, "east-0", None), state / "east-0.model"
    assert not fetch_parent_model(config, link, kept)  # nobody is there
    with hold_children_between_runs(config, "east", model / "model.safetensors"):
        assert [fetch_parent_model(config, link, kept) for _ in range(2)] == [True, False]
    assert (kept / "model.safetensors").read_bytes() == weights
    assert {path.name for path in kept.iterdir()} == {"model.safetensors", "model.json"}


@contextmanager
def wait_in_thread(config: Config, link: dict, **options) -> Iterator[threading.Event]:
    """Let east-0 wait, with rare pings; yield the event of the run's start."""
    usual = make_idle_options(config, make_child_options(config, "east-0", None))
    connector = ParentConnector(**usual | link)
    has_begun = threading.Event()

    def wait() -> None:
        with suppress(CallCancelled, ValueError):
            run_waiter.RunWaiter(connector, **options).wait()
            has_begun.set()

    thread = threading.Thread(target=wait, daemon=True)
    thread.start()
    try:
        yield has_begun
    finally:
        connector.canceller.cancel()
        thread.join(LIMIT_S)


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_waiter, "WAIT_POLL_S", 0.05)
    monkeypatch.setattr(idle, "MIN_CHECK_DELAY_S", 0.1)


def test_a_connection_that_a_nat_has_forgotten_is_replaced_before_the_run(
    config, short_delays, monkeypatch
):
    monkeypatch.setattr(run_waiter, "SCHEDULE_TIMEOUT_S", 1.0)
    connections = threading.Semaphore(0)
    with Wire(config.address_of("east")) as wire:
        link = {"address": wire.address, "heartbeat": 1.0}
        with wait_in_thread(config, link, on_connect=connections.release) as has_begun:
            with hold_children_between_runs(config, "east") as waiting:
                waiting.pause_server.announce_next_run(idle.LEAD_S + 0.5)
                until(waiting.get_names)
                until(lambda: not connections.acquire(timeout=0.2))
                wire.vanish()
                assert connections.acquire(timeout=LIMIT_S)  # long before the next ping
            assert has_begun.wait(LIMIT_S)


def test_a_run_does_not_count_on_a_child_that_has_not_confirmed(config, short_delays, monkeypatch):
    monkeypatch.setattr(idle, "CHECK_GRACE_S", 0.5)
    with (
        hold_children_between_runs(config, "east") as waiting,
        Wire(config.address_of("east")) as wire,
    ):
        waiting.pause_server.announce_next_run(idle.LEAD_S)
        connected = threading.Event()
        link = {"address": wire.address, "heartbeat": 3600.0}
        with wait_in_thread(config, link, on_connect=connected.set):
            until(lambda: connected.is_set() and waiting.get_names())
            wire.vanish()
            until(lambda: not waiting.get_names())


@pytest.mark.medium
def test_a_node_gets_its_name_back_after_a_power_cut(config, short_delays):
    config = replace_config_values(config, {"quorum.heartbeat": 0.5})
    with (
        hold_children_between_runs(config, "east") as waiting,
        Wire(config.address_of("east")) as wire,
        wait_in_thread(config, {"address": wire.address, "instance": "before"}),
    ):
        until(waiting.get_names)
        wire.vanish()
        with wait_in_thread(config, {"instance": "after"}, count_rows=lambda: 7):
            until(lambda: waiting.count_new_rows() == 7)


def test_a_growing_log_is_reported_in_few_calls_on_one_connection(config, monkeypatch):
    monkeypatch.setattr(run_waiter, "WAIT_POLL_S", 0.002)
    rows = iter(range(300))
    with (
        hold_children_between_runs(config, "east") as waiting,
        Wire(config.address_of("east")) as wire,
    ):
        link = {"address": wire.address, "instance": "the-process"}
        with wait_in_thread(config, link, count_rows=lambda: next(rows, 300), rows_step=100):
            until(lambda: waiting.count_new_rows() == 300)
        assert wire.heard.count(b"the-process") < 25
        assert wire.heard.count(b"PRI * HTTP/2.0") == wire.heard.count(b'algorithm.name"') == 1


@pytest.fixture
def forgetful_wire(config, short_delays, monkeypatch):
    """Yield a wire that forgets a connection after 1.6 s of silence, and the link through it."""
    monkeypatch.setattr(nat, "NOTICE_S", LIMIT_S)
    with Wire(config.address_of("east"), forgets_after_s=1.6) as wire:
        yield wire, {"address": wire.address, "heartbeat": 0.2, "idle_heartbeat": 4.0}


@pytest.mark.slow
def test_behind_a_nat_a_child_pings_more_often_and_says_so(
    config, forgetful_wire, caplog, monkeypatch
):
    monkeypatch.setattr(idle, "MIN_CHECK_DELAY_S", LIMIT_S)
    config = replace_config_values(config, {"quorum.heartbeat": 0.2})
    wire, link = forgetful_wire
    ping = bytes.fromhex("000008060000000000")  # the header of HTTP/2's PING
    with wait_in_thread(config, link) as has_begun:
        with hold_children_between_runs(config, "east"):
            until(lambda: "a NAT that forgets" in caplog.text)
            until(lambda: wire.heard.rpartition(b"PRI * HTTP/2.0")[2].count(ping) >= 3)
        assert has_begun.wait(LIMIT_S)


@pytest.mark.slow
def test_behind_a_nat_a_child_hangs_up_keeps_its_place_and_returns_for_the_run(
    config, forgetful_wire, caplog, monkeypatch
):
    caplog.set_level("INFO")
    monkeypatch.setattr(nat, "RECONNECTION_PINGS", 1)
    monkeypatch.setattr(idle, "MAX_CHECK_DELAY_S", 5.0)
    config = replace_config_values(config, {"quorum.heartbeat": 0.2})
    _, link = forgetful_wire
    with wait_in_thread(config, link, list_nodes=lambda: ["east-1"]) as has_begun:
        with hold_children_between_runs(config, "east") as waiting:
            server = waiting.pause_server
            server.announce_next_run(3600)
            until(lambda: "hanging up" in caplog.text and not server._calls)
            assert waiting.get_names() == {"east-0", "east-1"}
            server.announce_next_run(0.1)
            until(lambda: server._calls)
        assert has_begun.wait(LIMIT_S)
