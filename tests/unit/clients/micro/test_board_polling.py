"""The client between the work of its owner: short polls, pauses, refusals and dead networks."""

from __future__ import annotations

import errno
import json
import operator
import os
import struct
import subprocess
import sys
import threading
import tty
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import Mock, create_autospec
from zlib import crc32

import pytest

from hierfl.clients.micro import connection as connection_module
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.connection import BoardLost, SerialConnection, SerialPort
from hierfl.clients.micro.frames import BaseSource, BoardFrame, MessageKind
from hierfl.clients.micro.gateway import compute_pause_s
from hierfl.clients.micro.listener import GREETING
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.config import Config, make_config
from hierfl.process.file_limits import raise_open_file_limit
from tests.manual.pages import ROOT
from tests.support.boards.boards import BEST_COMMAND, hierfl_micro, make_topology, write_rows

hierfl_client = import_client_module("hierfl_client")
hierfl_tcp = import_client_module("hierfl_tcp")


class ScriptedGateway:
    """Stands for a client's link and its clock.

    Attributes:
        requests: the frames that the client will receive.
        replies: those that it has sent.
        connected_at: the seconds at which it has tried to connect.
        error: what an attempt raises; None: it succeeds.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.requests: deque[bytes] = deque()
        self.replies: list[BoardFrame] = []
        self.connected_at: list[float] = []
        self.error: Exception | None = None

    def connect(self, settings: dict) -> ScriptedGateway:
        self.connected_at.append(self.now)
        if self.error is not None:
            raise self.error
        return self

    def ask(self, kind: MessageKind, body: bytes = b"") -> None:
        self.requests.append(BoardFrame(kind, 1, body).to_bytes())

    def receive(self) -> bytes | None:
        return self.requests.popleft() if self.requests else None

    def send(self, frame: bytes) -> None:
        self.replies.append(BoardFrame.from_bytes(frame))

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def monotonic(self) -> float:
        return self.now

    def wait(self, milliseconds: int) -> None:
        self.sleep(milliseconds / 1000)

    def flush(self) -> bool:
        return True

    def close(self) -> None:
        pass


def write_folder(root: Path, **gateway: object) -> Config:
    keys = make_topology(root, repeat={"every": "1h"})
    keys["edges"][0]["gateway"] |= {"address": "127.0.0.1:4702", **gateway}
    write_rows(root / "b-1", 1)
    config = make_config(keys)
    write_board_folder(config, "b-1", Path(), BoardOptions(("garden", "word")))
    return config


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return write_folder(tmp_path)


@pytest.fixture
def gateway(config: Config, monkeypatch: pytest.MonkeyPatch) -> ScriptedGateway:
    gateway = ScriptedGateway()
    monkeypatch.setattr(hierfl_client, "time", gateway)
    monkeypatch.setattr(hierfl_tcp, "TcpLink", gateway.connect)
    return gateway


def test_a_poll_handles_one_sample_and_a_slow_board_says_that_it_is_busy(
    config: Config, gateway: ScriptedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    method = hierfl_micro.Model.compute_activations
    spy = create_autospec(method, side_effect=method)
    monkeypatch.setattr(hierfl_micro.Model, "compute_activations", spy)
    client = hierfl_micro.Client()
    polls = {}

    def request(kind: MessageKind, body: bytes) -> bytes:
        gateway.ask(kind, body)
        gateway.replies.clear()
        polls[kind] = 0
        while kind not in [reply.kind for reply in gateway.replies]:
            spy.reset_mock()
            client.record({"light": 1})
            client.poll()
            assert spy.call_count <= 1
            polls[kind] += 1
            gateway.sleep(0.25)
        assert len(gateway.replies) >= polls[kind] / 4 / 10  # a third of the timeout
        return gateway.replies[-1].body

    data = summarize_board_data(config, request)
    trainer = BoardTrainer(config, request, data.facts, data)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    request(MessageKind.STEP, struct.pack("<fffIIIHB", 0, 0, 1, 32, 0, 1, 0, 0))
    trainer.evaluate("loss")
    assert polls[MessageKind.SUMMARIZE] > 150 and polls[MessageKind.STEP] > 32
    assert client.model is None
    trainer.store_model()
    client.poll()
    client.poll()
    assert client.runs == 1 and client.model.labels == ["dry", "fine", "wet"]


def test_the_parts_of_a_frame_end_a_silence(gateway: ScriptedGateway) -> None:
    client = hierfl_micro.Client()
    gateway.requests.extend([b""] * 100)
    while gateway.requests:
        client.poll()
        gateway.sleep(1)
    assert len(gateway.connected_at) == 1


def test_a_board_stays_away_for_its_pause(gateway: ScriptedGateway) -> None:
    client = hierfl_micro.Client()
    gateway.ask(MessageKind.PAUSE, struct.pack("<I", 600))
    client.serve(100)
    assert client.pause_s == 500
    client.serve(510)
    assert gateway.connected_at == [0, 600] and client.pause_s == 0
    assert [compute_pause_s(left) for left in (-5, 20, 1000, 86400)] == [0, 0, 920, 3600]


@pytest.mark.medium
def test_a_refused_board_waits_longer_each_time(gateway: ScriptedGateway) -> None:
    client = hierfl_micro.Client()
    for _ in range(9):
        gateway.ask(MessageKind.ERROR, b"no")
    client.serve(7500)
    assert gateway.connected_at == [0, 60, 180, 420, 900, 1860, 3780, 7380]
    assert client.refusal == "no"


def test_a_gateway_without_a_revision_must_be_upgraded(gateway: ScriptedGateway) -> None:
    gateway.ask(MessageKind.HELLO)
    with pytest.raises(hierfl_micro.RefusedError, match="upgrade hierfl at the gateway"):
        hierfl_micro.train()


SETUP = json.dumps(
    {"task": "reconstruction", "sizes": [1, 1]}
    | dict.fromkeys(("columns", "labels", "positions", "classes"), ())
)


@pytest.mark.parametrize("is_set_up", [False, True])
@pytest.mark.parametrize("has_heartbeats", [False, True])
def test_patience_ends_in_every_state(
    gateway: ScriptedGateway, is_set_up: bool, has_heartbeats: bool
) -> None:
    if is_set_up:
        gateway.ask(MessageKind.SETUP, SETUP.encode() + b"\n")
    if has_heartbeats:
        gateway.wait = lambda _: (gateway.sleep(1), gateway.ask(MessageKind.HELLO, GREETING))
    assert hierfl_micro.train(patience_s=3) is False
    if not is_set_up:
        expected = 3
    elif has_heartbeats:
        expected = 600
    else:
        expected = 30
    assert gateway.now == pytest.approx(expected, abs=2)


def test_a_run_without_a_model_is_no_success(gateway: ScriptedGateway) -> None:
    gateway.ask(MessageKind.SETUP, SETUP.encode() + b"\n")
    gateway.ask(MessageKind.FINISH)
    assert hierfl_micro.train() is False


@pytest.mark.parametrize(
    ("error", "joins"),
    [
        (OSError(110), 3),
        (MemoryError(), 3),
        (RuntimeError("Wifi"), 3),
        (OSError(errno.ECONNREFUSED), 0),
    ],
)
def test_a_wifi_that_only_says_that_it_is_connected_is_joined_again(
    gateway: ScriptedGateway, monkeypatch: pytest.MonkeyPatch, error: Exception, joins: int
) -> None:
    network = Mock()
    monkeypatch.setitem(sys.modules, "network", network)
    monkeypatch.setattr(import_client_module("hierfl_wifi"), "network", network)
    monkeypatch.setattr(hierfl_client, "IS_MICROPYTHON", True)
    gateway.error = error
    hierfl_micro.Client().serve(400)
    assert network.WLAN().connect.call_args_list == [(("garden", "word"),)] * joins


class PowerCut(BaseException):
    """Ends a program that would run for ever."""


@pytest.mark.parametrize("is_example", [False, True])
def test_the_sensor_nodes_record_predict_and_sleep(
    gateway: ScriptedGateway, monkeypatch: pytest.MonkeyPatch, is_example: bool
) -> None:
    columns = {"columns": ["soil"], "labels": ["fine", "thirsty"], "positions": [], "classes": []}
    setup = json.dumps({"task": "classification", "sizes": [1, 2], **columns}).encode()
    weights = struct.pack("<4f", 1, -1, 0, 0)
    gateway.ask(MessageKind.SETUP, setup + b"\n" + struct.pack("<2f", 30, 1))
    gateway.ask(MessageKind.WEIGHTS, bytes(4) + weights)
    gateway.ask(MessageKind.FINISH, struct.pack("<I", crc32(weights)))
    gateway.ask(MessageKind.PAUSE, struct.pack("<I", 3600))
    naps = []

    def nap(seconds: float) -> None:
        naps.append(seconds)
        gateway.sleep(seconds)
        if gateway.now > (1900 if is_example else 35):
            raise PowerCut

    firmware = Mock(ticks_ms=lambda: 1000 * gateway.now, ticks_diff=operator.sub, sleep=nap)
    firmware.lightsleep = lambda milliseconds: nap(milliseconds / 1000)
    firmware.ADC().read_u16.return_value = 6553
    firmware.DHT22().temperature.return_value = firmware.DHT22().humidity.return_value = 20
    program = Path("main.py").read_text().replace("return None", 'return {"soil": 10}')
    if is_example:
        program = (ROOT / "examples/pico/main.py").read_text()
    with monkeypatch.context() as patch, suppress(PowerCut):
        for name in ("time", "machine", "dht"):
            patch.setitem(sys.modules, name, firmware)
        exec(program, {"print": firmware.print})
    assert sum(naps) > 0.7 * gateway.now and len(gateway.connected_at) == 2
    assert len(next(Path("log").iterdir()).read_text().splitlines()) >= 1 + 4
    if is_example:
        firmware.Pin().value.assert_called_with(True)
        assert firmware.WDT().feed.call_count >= gateway.now / 8
    else:
        firmware.print.assert_called_with("thirsty", "")


@pytest.mark.parametrize(("blocked_s", "least"), [(0, 2999), (2, 2550), (10, 1950)])
def test_the_program_keeps_its_rate_while_the_gateway_is_off(
    config: Config, gateway: ScriptedGateway, monkeypatch: pytest.MonkeyPatch, blocked_s, least
) -> None:
    write_board_folder(config, "b-1", Path(), BoardOptions(period_s=0.02))
    readings = []

    def look_up_host(settings: dict) -> None:
        gateway.sleep(blocked_s)
        raise OSError("no answer")

    def read() -> None:
        if gateway.now >= 60:
            raise PowerCut
        readings.append(gateway.now)
        gateway.sleep(0.007)

    monkeypatch.setattr(hierfl_tcp, "TcpLink", look_up_host)
    with suppress(PowerCut):
        exec(Path("main.py").read_text().replace("return None", "return read()"), {"read": read})
    assert least <= len(readings) <= 3000


@pytest.fixture
def cable(tmp_path: Path) -> Iterator[tuple[SerialPort, list[bytes], list[int]]]:
    """Yield a port with a booting board, the lines for it, and lengths to which some are cut."""
    near, far = os.openpty()
    tty.setraw(far)
    write_folder(tmp_path, serial={"b-1": os.ttyname(far)})
    lines: list[bytes] = []
    cuts = [0]  # the first greeting is lost

    def carry() -> None:
        with suppress(OSError, ValueError), open(near, "rb") as source:
            for line in source:
                lines.append(line)
                board.stdin.write(line[: cuts.pop()] if cuts and line.strip() else line)

    command = [*BEST_COMMAND, "main.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=near, bufsize=0) as board:
        threading.Thread(target=carry, daemon=True).start()
        with closing(SerialPort(os.ttyname(far))) as port:
            yield port, lines, cuts
        board.kill()
        os.close(far)


def test_serial_lines_are_short_and_a_cut_one_is_noticed(
    cable: tuple[SerialPort, list[bytes], list[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "SERIAL_NUDGE_S", 0.1)
    port, lines, cuts = cable
    setup = SETUP.encode() + b" " * 1000 + b"\n"
    for is_cut in (True, False):
        connection = SerialConnection(port)
        connection.request(MessageKind.HELLO, GREETING, 60)
        if is_cut:
            connection.request(MessageKind.COLUMNS, b"", 60)  # no repeated greeting is on its way
            cuts.append(50)
            with pytest.raises(BoardLost, match="it has restarted"):
                connection.request(MessageKind.SETUP, setup, 60)
        else:
            assert connection.request(MessageKind.SETUP, setup, 60) == b""
    assert max(map(len, lines)) < 60


def test_a_gateway_with_over_a_thousand_open_files_uses_a_serial_port() -> None:
    raise_open_file_limit()
    near, far = os.openpty()
    with ExitStack() as stack:
        for descriptor in (near, far, *(os.dup(near) for _ in range(1024))):
            stack.callback(os.close, descriptor)
        port = SerialPort(os.ttyname(far))
        stack.callback(port.close)
        os.write(near, b"hello\n")
        assert port.read_line(60) == b"hello"
        assert port.write(b"again\n", 60) == 6
        assert os.read(near, 6) == b"again\n"
