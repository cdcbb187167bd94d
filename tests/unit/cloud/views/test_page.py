"""The live page as a browser gets it: who may see it, what comes, and that a run never waits."""

from __future__ import annotations

import json
import re
import socket
import stat
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pytest

from hierfl.cloud.views.base import RoundEvaluated, TrainingStarted
from hierfl.cloud.views.page import server
from hierfl.cloud.views.page.document import load_page_html
from hierfl.cloud.views.page.endpoint import HttpEndpoint, open_page_endpoint
from hierfl.cloud.views.page.server import LivePageServer, NodeControls
from hierfl.cloud.views.state import RunState
from hierfl.config import Config
from hierfl.config.sections import Repeat
from hierfl.errors import ConfigError, RunFailed
from hierfl.file_names import RunFiles
from tests.unit.cloud.views.events import CONFIG, FORECAST, evaluated, finished, step
from tests.unit.cloud.views.page_client import LIMIT_S, events, get, read_last_state
from tests.unit.conftest import Run


@contextmanager
def page(
    folder: Path,
    address: str = "127.0.0.1:0",
    config: Config = CONFIG,
    controls: NodeControls | None = None,
) -> Iterator[tuple[str, RunState]]:
    """Show a run; yield the page's address and the state of the run."""
    with closing(RunState(config)) as state:
        shown = LivePageServer(state, folder, open_page_endpoint(address), controls)
        state.add_views(shown)
        yield shown.url, state


def at(url: str, path: str) -> str:
    return re.sub(r"/(\?|$)", rf"/{path}\1", url)


class Loads(HTMLParser):
    """What a page has a browser load."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if name in ("src", "href") and not (value or "").startswith("data:"):
                self.found.append(f"{tag} {value}")


def test_the_page_loads_nothing_from_elsewhere() -> None:
    loads = Loads()
    loads.feed(load_page_html())
    assert loads.found == []
    assert not re.findall("https?://", load_page_html())


def test_history_comes_first_then_what_happens_then_the_end(tmp_path: Path) -> None:
    rows = [json.dumps(evaluated(round_).metrics.to_json()) + "\n" for round_ in (1, 2)]
    (tmp_path / "metrics.jsonl").write_text(rows[0] + "damaged\n" + rows[1])
    with page(tmp_path) as (url, state):
        assert get(url)[0] == 200
        stream = events(at(url, "events"))
        kind, whole = next(stream)
        assert kind == "whole" and [row["round"] for row in whole["history"]] == [1, 2]
        state.handle(TrainingStarted(FORECAST))
        state.handle(step("east", 3, 2))
        state.handle(evaluated(3, 0.9))
        state.handle(finished())
        state.close()
        last = read_last_state(whole, stream)
    assert [row["accuracy"] for row in last["history"]] == [0.8123, 0.8123, 0.9]
    assert last["events"][-1]["text"].startswith("the run is done")
    assert "ab" * 32 in last["now"]["result"]["text"]


def test_the_last_charts_come_before_the_end_and_names_are_text(tmp_path: Path) -> None:
    name = '<script>"$a$" & b'
    with page(tmp_path) as (url, state):
        stream = events(at(url, "events"))
        _, whole = next(stream)
        state.handle(TrainingStarted(FORECAST))
        for number in (1, 2, 3):
            metrics = replace(evaluated(number).metrics, figures={name: number + 0.5})
            state.handle(RoundEvaluated(metrics))
        state.close()
        charts = read_last_state(whole, stream)["charts"]
    assert [*charts] == ["round", "wall_s", "bytes_all"]
    tips = [tip.text for tip in fromstring(f"<p>{charts['round']}</p>").iter("title")]
    assert f"{name}: 3.5 at 3" in tips


def test_a_browser_receives_only_the_changes(tmp_path: Path) -> None:
    with page(tmp_path) as (url, state):
        stream = events(at(url, "events"))
        next(stream)
        state.handle(TrainingStarted(FORECAST))
        next(data for _, data in stream if data["now"].get("phase") == ["training"])
        state.handle(step("east", 3, 2))
        news = next(data for _, data in stream if "round" in data["now"])
        assert "name" not in news and "phase" not in news["now"]


def test_only_this_machine_may_ask_and_not_by_a_name_of_anothers(tmp_path: Path) -> None:
    with page(tmp_path) as (url, _):
        assert url.startswith("http://127.0.0.1:") and "token" not in url
        assert get(url, Host="evil.example:80")[0] == 400
        assert get(url, Host="localhost:80")[0] == 200
        with urllib.request.urlopen(url, timeout=LIMIT_S) as answer:
            assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
        request = urllib.request.Request(url, method="POST", data=b"")
        with pytest.raises(urllib.error.HTTPError, match="405"):
            urllib.request.urlopen(request, timeout=LIMIT_S)


def test_a_browser_from_elsewhere_needs_the_token_which_stays_the_same(tmp_path: Path) -> None:
    with page(tmp_path, "0.0.0.0:0") as (url, _):
        port, token = re.findall(r":(\d+)/\?token=(.+)$", url)[0]
        place = f"http://127.0.0.1:{port}/"
        for path in ("", "events"):
            for wrong in ("", "?token=", "?token=x", f"?token={token}x", "?token=%C3%A4"):
                code, text = get(f"{place}{path}{wrong}")
                assert code == 403 and "token is missing or wrong" in text
                assert len(text.splitlines()) == 1
        assert get(f"{place}?token={token}")[0] == 200
    assert stat.S_IMODE((tmp_path / RunFiles.PAGE_TOKEN).stat().st_mode) == 0o600
    with page(tmp_path, "0.0.0.0:0") as (again, _):
        assert again.endswith(f"?token={token}")


def test_controls_need_the_token_and_say_what_was_done(tmp_path: Path) -> None:
    asked: list[str] = []

    def kill(node: str) -> str:
        if node != "east":
            raise ConfigError("", f"there is no node {node!r}")
        asked.append(node)
        return "was killed"

    def post(url: str) -> tuple[int, str]:
        try:
            with urllib.request.urlopen(url, data=b"", timeout=LIMIT_S) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    with page(tmp_path, controls={"kill": kill}) as (url, state):
        place, token = url.split("?")
        assert token.startswith("token=")
        for query in ("do=kill&node=east", "do=kill&node=east&token=x"):
            assert post(f"{place}control?{query}")[0] == 403
        assert get(f"{place}control?do=kill&node=east&{token}")[0] == 405
        assert post(f"{place}control?do=explode&node=east&{token}")[0] == 404
        assert post(f"{place}control?do=kill&node=moon&{token}") == (
            409,
            "there is no node 'moon'\n",
        )
        assert asked == []
        assert post(f"{place}control?do=kill&node=east&{token}") == (200, "east: was killed\n")
        stream = events(at(url, "events"))
        _, whole = next(stream)
        state.handle(finished())
        assert post(f"{place}control?do=kill&node=east&{token}") == (409, "The run has ended.\n")
        state.close()
        list(stream)
    assert asked == ["east"] and whole["controls"] == ["kill"]
    assert whole["events"][-1]["text"] == "was killed from the page"
    with page(tmp_path) as (without, _):
        assert post(at(without, "control"))[0] == 404


@pytest.mark.parametrize(
    ("host", "loopback"),
    [
        ("127.0.0.1", True),
        ("127.1.2.3", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("10.0.0.1", False),
        ("hub.local", False),
    ],
)
def test_which_hosts_are_this_machine_alone(host: str, loopback: bool) -> None:
    with socket.socket() as unused:
        assert HttpEndpoint(unused, host, 80).is_loopback is loopback


def test_an_address_for_all_networks_serves_both_kinds_of_ip() -> None:
    endpoint = open_page_endpoint("[::]:0")
    with endpoint.listener:
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, endpoint.port), timeout=LIMIT_S).close()


def test_a_used_port_or_invalid_address_gives_a_one_line_error(hierfl: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(RunFailed, match="another program uses the port"):
            open_page_endpoint(f"127.0.0.1:{port}")
        done = hierfl("run", "--page", f"127.0.0.1:{port}", "--set", "data.dataset=digits")
        assert done.code == 1
        assert done.err.startswith(f"error: --page 127.0.0.1:{port}: another program uses the port")
        assert not Path("runs").exists()
    for wrong in ("127.0.0.1:99999", "a b:80", "192.0.2.1:0"):
        with pytest.raises(ConfigError, match=f"--page {wrong}"):
            open_page_endpoint(wrong)
    for wrong in ("nowhere:99999", "8080"):
        assert f"--page {wrong}: should be host:port" in hierfl("run", "--page", wrong).err


def test_connections_without_a_request_are_limited_and_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "REQUEST_TIMEOUT_S", 0.3)
    with page(tmp_path) as (url, _), ExitStack() as idle:
        host, port = re.findall(r"//(.*):(\d+)/", url)[0]
        for _ in range(server.MAX_CONNECTIONS + 20):
            last = idle.enter_context(socket.create_connection((host, int(port)), LIMIT_S))
            last.send(b"GET /")
        with suppress(ConnectionResetError):
            assert last.recv(1) == b""
        served = False
        while not served:
            with suppress(OSError):  # the same happens to a browser until the others are closed
                served = get(url)[0] == 200
        last = idle.enter_context(socket.create_connection((host, int(port)), LIMIT_S))
        last.sendall(b"nonsense\r\n\r\n")
        assert b" 400 " in last.recv(99)
    assert not caplog.records


@pytest.mark.medium
def test_a_reader_that_does_not_read_holds_up_nobody(tmp_path: Path) -> None:
    with page(tmp_path) as (url, state):
        host, port = re.findall(r"//(.*):(\d+)/", url)[0]
        with socket.create_connection((host, int(port))) as stuck:
            stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            stuck.sendall(f"GET /events HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
            # The reader never reads, so a call that waited for it would never return.
            for number in range(20_000):
                state.handle(step("east", 1, number))
                if number % 10 == 0:
                    state.handle(evaluated(1 + number // 10))
            assert get(url)[0] == 200
            state.close()
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, int(port)))


def test_earlier_runs_of_a_federation_that_goes_on_are_events(tmp_path: Path) -> None:
    summary = finished().summary.to_json()
    for name, accuracy in {"1": 0.5, "2": 0.75}.items():
        metrics = summary["metrics"] | {"accuracy": accuracy}
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.yaml").write_text("")
        (tmp_path / name / "summary.json").write_text(json.dumps(summary | {"metrics": metrics}))
    (tmp_path / "3").mkdir()
    config = CONFIG.model_copy(update={"repeat": Repeat(every="24h")})
    with page(tmp_path / "3", config=config) as (url, _):
        _, whole = next(events(at(url, "events")))
    said = [event["text"].partition(": ")[2] for event in whole["events"]]
    assert said == ["accuracy 0.5, loss 0.3456", "accuracy 0.75, loss 0.3456"]
