"""Boards with bad rows, damaged files, no clock or another interpreter, and their gateway."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from hierfl.algorithms.base import Step
from hierfl.clients.micro import listener as listener_module
from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.client_modules import import_client_module
from hierfl.clients.micro.connection import SERIAL_PART_BYTES, BoardFailed, BoardLost, TcpConnection
from hierfl.clients.micro.frames import (
    REVISION,
    BaseSource,
    BoardFrame,
    BoardRequest,
    MessageKind,
    count_frame_bytes,
)
from hierfl.clients.micro.gateway import BoardGateway, BoardSession
from hierfl.clients.micro.listener import BoardListener
from hierfl.clients.micro.trainer import BoardTrainer
from hierfl.codecs import Sign
from hierfl.config import Config, Security, make_config
from hierfl.config.addresses import split_address
from hierfl.datastats.facts import Facts
from hierfl.errors import DataError, PayloadError
from hierfl.link.loop import LinkLoop
from hierfl.numerics.signs import apply_sign_step, pack
from hierfl.process.ports import PortReservations
from hierfl.protocol.evaluation_sums import EvaluationSums
from hierfl.tls.authority import make_certificates
from tests.support.boards.boards import (
    BEST_COMMAND,
    BoardInProcess,
    hierfl_micro,
    make_board_config,
    make_topology,
    write_rows,
)
from tests.support.waiting.events import wait_until

hierfl_tcp = import_client_module("hierfl_tcp")

HEADER_BYTES = 6
HEADER = "light,air,pressure,fixed,state\n"


def make_step(round_: int, step: int) -> Step:
    return Step(1, "b-1", round_, step, np.float32(0.01))


def set_up(root: Path, board: BoardInProcess) -> BoardTrainer:
    config = make_board_config(root, algorithm={"name": "hier-signsgd", "batch_size": 4})
    data = summarize_board_data(config, board.request)
    trainer = BoardTrainer(config, board.request, data.facts, data)
    trainer.model.weights[:] = np.random.default_rng(0).normal(size=trainer.model.layout.d)
    return trainer


@pytest.fixture
def board(tmp_path: Path) -> BoardInProcess:
    write_rows(tmp_path / "b-1", 1, 30)
    return BoardInProcess(tmp_path / "b-1")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEADER + "1,secret,3,4,a\n", "rows.csv, line 2 has no finite number for air"),
        (HEADER + "1,2,1e39,4,a\n", "line 2 has no finite number for pressure"),
        (HEADER + "1,2,3\n", "line 2 does not have a cell for each column"),
        (HEADER + "1,2,3,4,\n" * 2 + "4,3,2,1,\n", "rows.csv, line 2 has no class"),
        (HEADER + "".join(f"{i},2,3,4,c{i}\n" for i in range(51)), "more than 50 classes"),
        (HEADER.replace(",", ";"), "no column 'light'"),
        (HEADER + "1e30,2,3,4,a\n1,2,3,4,a\n", "too large for float32"),
        (HEADER, "no rows to train on"),
        ("", "it has no rows"),
    ],
    ids=range(9),
)
def test_useless_rows_are_named_but_not_quoted(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "rows.csv").write_text(text)
    with pytest.raises((BoardFailed, DataError), match=message) as raised:
        summarize_board_data(make_board_config(tmp_path), BoardInProcess(tmp_path).request)
    assert "secret" not in str(raised.value)


def test_a_function_and_a_spreadsheet_s_file_give_the_same_rows(tmp_path: Path) -> None:
    rows = write_rows(tmp_path, 1, 30)
    config = make_board_config(tmp_path)
    expected = summarize_board_data(config, BoardInProcess(tmp_path).request)

    def read_sensors() -> Iterator[list[object]]:
        yield [*rows[0]]
        yield from ([*row.values()] for row in rows)

    assert summarize_board_data(config, BoardInProcess(Path(), read_sensors).request) == expected
    text = (tmp_path / "rows.csv").read_text().replace("state", '"State"').replace("\n", "\r\n")
    (tmp_path / "rows.csv").write_bytes((text + "\r\n").encode("utf-8-sig"))
    assert summarize_board_data(config, BoardInProcess(tmp_path).request) == expected


def test_the_whole_model_is_sent_only_after_a_mismatch(
    tmp_path: Path, board: BoardInProcess
) -> None:
    trainer = set_up(tmp_path, board)
    weights = trainer.model.weights
    codec = Sign(trainer.model.layout)
    change = codec.encode(weights / 7)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    trainer.compute_ballot(make_step(1, 1))
    weights += codec.decode(change)
    trainer.begin_round("run", 2, BaseSource.CHANGE, change)
    ballot = trainer.compute_ballot(make_step(2, 1))
    assert len(board.exchanges[-1][1]) - len(ballot[0]) == 18  # the bytes of framing

    board.reboot()
    trainer = set_up(tmp_path, board)
    trainer.model.weights[:] = weights
    trainer.begin_round("run", 2, BaseSource.FLASH)
    assert trainer.compute_ballot(make_step(2, 1)) == ballot  # with the momentum of round 1
    assert board.count_requests(MessageKind.WEIGHTS) == 1

    Path("round-2.bin").write_bytes(bytes(100))
    trainer.model.weights += codec.decode(change)
    trainer.begin_round("run", 3, BaseSource.CHANGE, change)
    assert board.count_requests(MessageKind.WEIGHTS) == 2
    board.client.trainer.model.weights[3] += 1
    with pytest.raises(PayloadError, match="other weights"):
        trainer.compute_ballot(make_step(3, 1))


def test_a_board_abstains_if_its_gradient_is_not_finite(
    tmp_path: Path, board: BoardInProcess
) -> None:
    trainer = set_up(tmp_path, board)
    trainer.model.weights[:] = 3e38
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    assert trainer.compute_ballot(make_step(1, 1)) is None


def test_a_power_cut_keeps_the_model_and_damage_is_noticed(
    tmp_path: Path, board: BoardInProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert hierfl_micro.load_model() is None
    trainer = set_up(tmp_path, board)
    trainer.store_model()
    stored = trainer.model.weights.tolist()
    trainer = set_up(tmp_path, board)
    trainer.model.weights += 1
    with monkeypatch.context() as patch:
        patch.setattr("os.replace", Mock(side_effect=OSError(28)))
        with pytest.raises(BoardFailed, match="its flash is full"):
            trainer.store_model()
    assert hierfl_micro.load_model().weights.tolist() == stored
    file = Path(hierfl_micro.MODEL_FILE)
    data = file.read_bytes()
    for at in range(0, len(data), 7):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            file.write_bytes(damaged)
            assert hierfl_micro.load_model() is None
            assert BoardInProcess(tmp_path).client.model_checksum is None


def test_a_board_gets_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    modules = {name: Mock() for name in ("machine", "ntptime")}
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    clock = modules["machine"].RTC().datetime
    hierfl_tcp.set_clock({"written_at": [2020, 1, 2, 3, 4, 5], "ntp": None})
    clock.assert_not_called()
    hierfl_tcp.set_clock({"written_at": [2999, 1, 2, 3, 4, 5], "ntp": None})
    clock.assert_called_once_with((2999, 1, 2, 0, 3, 4, 5, 0))
    hierfl_tcp.set_clock({"written_at": [2999, 1, 2, 3, 4, 5], "ntp": "router"})
    assert modules["ntptime"].host == "router" and modules["ntptime"].settime.called
    assert clock.call_count == 1
    modules["ntptime"].settime.side_effect = OSError(110)
    hierfl_tcp.set_clock({"written_at": [2999, 1, 2, 3, 4, 5], "ntp": "router"})
    assert clock.call_count == 2


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (b"GET / HTTP/1.1\r\n", "no frame of version 1"),
        (BoardFrame(MessageKind.HELLO, 1, b"x").to_bytes()[:-1] + b"?", "wrong checksum"),
        (BoardFrame(MessageKind.HELLO, 2, b"").to_bytes(), "another request"),
        (BoardFrame(MessageKind.STEP, 1, b"").to_bytes(), "another request"),
        (BoardFrame(MessageKind.HELLO, 1, b"x").to_bytes()[:-1], "timed out"),
    ],
    ids=range(5),
)
def test_a_faulty_reply_ends_the_connection(reply: bytes, message: str) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        connection = TcpConnection(ours)
        theirs.sendall(reply)
        with pytest.raises(BoardLost, match=message):
            connection.request(MessageKind.HELLO, b"", 0.3 if message == "timed out" else 60)
        assert connection.ended.is_set()


@contextmanager
def listen(root: Path, **keys: object) -> Iterator[tuple[Config, BoardListener]]:
    with PortReservations() as ports:
        topology = make_topology(root, **keys)
        topology["edges"][0]["gateway"]["address"] = ports.reserve_port("", "127.0.0.1:0")
        config = make_config(topology)
        if config.security.certs:
            make_certificates(config, config.security.certs)
        write_board_folder(config, "b-1", Path(), BoardOptions())
        listener = BoardListener(config, "shed", config.edges[0].gateway)
        listener.open()
        try:
            yield config, listener
        finally:
            listener.close()


def change_settings(**changes: object) -> dict[str, object]:
    settings = json.loads(Path("settings.json").read_text()) | changes
    Path("settings.json").write_text(json.dumps(settings))
    return settings


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "b-3"}, "no board with the name 'b-3'"),
        ({"federation": "other"}, "another federation"),
        ({"token": "of another run"}, "token"),
    ],
)
def test_a_stranger_is_told_why_it_is_refused(
    tmp_path: Path, changes: dict[str, str], message: str
) -> None:
    with listen(tmp_path):
        change_settings(**changes)
        with pytest.raises(hierfl_micro.RefusedError, match=message):
            hierfl_micro.train()


@pytest.mark.parametrize(
    ("revision", "at_board", "at_gateway"),
    [
        ({}, b"upgrade this board: hierfl micro", "Upgrade the board"),
        ({"revision": REVISION - 1}, b"upgrade this board: hierfl micro", "Upgrade the board"),
        ({"revision": REVISION + 1}, b"upgrade hierfl at the gateway", "hierfl on this machine"),
    ],
)
def test_both_sides_of_another_revision_say_which_to_upgrade(
    tmp_path: Path, caplog, revision: dict[str, int], at_board: bytes, at_gateway: str
) -> None:
    with listen(tmp_path) as (config, listener):
        address = split_address(config.edges[0].gateway.address)
        with socket.create_connection(address, 60) as board, board.makefile("rb") as requests:

            def read_request() -> bytes:
                header = requests.read(HEADER_BYTES)
                return header + requests.read(count_frame_bytes(header) - HEADER_BYTES)

            hello = json.dumps({"name": "b-1", "federation": config.name} | revision).encode()
            board.sendall(BoardFrame.from_bytes(read_request())._replace(body=hello).to_bytes())
            refusal = read_request()
        wait_until(lambda: at_gateway in caplog.text)
        assert not listener.slots["b-1"].has_board()
    frame = BoardFrame.from_bytes(refusal)
    assert (frame.kind, frame.body) == (MessageKind.ERROR, at_board)
    assert len(refusal) <= SERIAL_PART_BYTES, "a serial port must carry it in one line"
    assert "'b-1'" in caplog.text and "`hierfl micro`" in caplog.text


def receive_frame(settings: dict[str, object], stack: ExitStack) -> bytes:
    link = stack.enter_context(closing(hierfl_tcp.TcpLink(settings)))
    while not (frame := link.receive()):
        link.wait(100)
    return frame


def test_wrong_certificates_are_refused_on_both_sides(tmp_path: Path) -> None:
    with listen(tmp_path, security={"certs": str(tmp_path / "certs")}) as (config, _):
        with pytest.raises(OSError, match="mismatch"), ExitStack() as stack:
            receive_frame(change_settings(edge="cloud"), stack)
        change_settings(edge="shed", name="b-2")
        with pytest.raises(hierfl_micro.RefusedError, match="certificate is for another node"):
            hierfl_micro.train()
        (tmp_path / "certs/revoked").write_text("b-1\n")
        settings = change_settings(name="b-1")
        with pytest.raises(hierfl_micro.RefusedError, match="revoked"):
            hierfl_micro.train()
        make_certificates(config, tmp_path / "other")
        Path("certificate.pem").write_bytes((tmp_path / "other/b-1.crt").read_bytes())
        Path("key.pem").write_bytes((tmp_path / "other/b-1.key").read_bytes())
        with pytest.raises(OSError, match=r"(?i)alert|reset|gone"), ExitStack() as stack:
            receive_frame(settings, stack)


def test_a_board_with_tls_is_served_again_after_a_broken_pipe(tmp_path: Path, monkeypatch) -> None:
    outcomes = []

    def serve(session, is_stopped):
        connection = session._connection
        if not outcomes:  # the next write fails as it does after the board's reset
            socket.socket.shutdown(connection._socket, socket.SHUT_WR)
        try:
            reply = connection.request(MessageKind.HELLO, listener_module.GREETING, 60)
            outcomes.append(json.loads(reply)["name"])
        except BoardLost as error:
            outcomes.append(str(error))

    monkeypatch.setattr(BoardSession, "run", serve)
    security = {"certs": str(tmp_path / "certs")}
    with listen(tmp_path, security=security) as (config, listener), LinkLoop() as loop:
        listener.close()
        gateway = BoardGateway(config, "shed", tmp_path / "state")
        gateway.start(loop)
        with start_client("hierfl_micro.train()") as board:
            try:
                wait_until(lambda: len(outcomes) > 1)
            finally:
                board.kill()
                gateway.stop()
    assert "Broken pipe" in outcomes[0] and outcomes[1] == "b-1"


def start_client(code: str) -> subprocess.Popen[str]:
    start = "import sys, json; sys.path.append('.'); import hierfl_micro; "
    command = [*BEST_COMMAND, "-c", start + code]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize("wrong", ["name", "authority"])
def test_the_board_s_interpreter_checks_the_gateway(tmp_path: Path, wrong: str) -> None:
    with listen(tmp_path, security={"certs": str(tmp_path / "certs")}) as (config, _):
        if wrong == "name":
            change_settings(edge="cloud")
        else:
            make_certificates(config, tmp_path / "other")
            other = config.model_copy(update={"security": Security(certs=tmp_path / "other")})
            write_board_folder(other, "b-1", Path(), BoardOptions())
        with start_client("hierfl_micro.train()") as client:
            problem = client.stdout.readline()
            client.kill()
        assert "waits for its gateway" in problem and "certificate" in problem


def train_alone(config: Config, request: BoardRequest) -> tuple[Facts, np.ndarray, EvaluationSums]:
    """Return a board's summary, its ballots of two rounds with fixed decisions, and its metrics."""
    data = summarize_board_data(config, request)
    trainer = BoardTrainer(config, request, data.facts, data)
    weights = trainer.model.weights
    generator = np.random.default_rng(0)
    weights[:] = generator.normal(0, 0.5, weights.size)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    codec = Sign(trainer.model.layout)
    ballots = b""
    for round_ in (1, 2):
        base = weights.copy()
        for at in (make_step(round_, step) for step in range(1, 6)):
            decision = pack(generator.normal(size=weights.size)).tobytes()
            ballots += trainer.compute_ballot(at)[0][-len(decision) :]  # checks the weights
            apply_sign_step(weights, decision, at.lr)
            trainer.queue_decision(decision, at)
        change = codec.encode(weights - base)
        weights[:] = base + codec.decode(change)
        trainer.begin_round("run", round_ + 1, BaseSource.CHANGE, change)
    return data.facts, np.unpackbits(np.frombuffer(ballots, np.uint8)), trainer.evaluate("loss")


@pytest.mark.some(1)
@pytest.mark.parametrize(
    ("task", "name"),
    [("classification", "hier-signsgd"), ("regression", "ef-lion"), ("reconstruction", "ef-lion")],
)
def test_the_board_s_interpreter_computes_like_this_one(
    tmp_path: Path, task: str, name: str
) -> None:
    write_rows(tmp_path / "b-1", 1, 60)
    algorithm = {"name": name, "batch_size": 8}
    with listen(tmp_path, task=task, algorithm=algorithm) as (config, listener):
        expected = train_alone(config, BoardInProcess(tmp_path / "b-1").request)
        with start_client("hierfl_micro.train()") as client:
            try:
                connection, _ = listener.slots["b-1"].wait_for_board()
                request = Mock(side_effect=partial(connection.request, timeout=60))
                facts, ballots, evaluation = train_alone(config, request)
            finally:
                client.kill()
    assert [call.args[0] for call in request.call_args_list].count(MessageKind.WEIGHTS) == 1
    assert facts.examples == expected[0].examples
    np.testing.assert_allclose(facts.mean, expected[0].mean, rtol=1e-5)
    np.testing.assert_allclose(facts.deviation, expected[0].deviation, rtol=1e-5)
    assert (ballots == expected[1]).mean() > 0.99
    for key, value in evaluation.sums.items():
        np.testing.assert_allclose(value, expected[2].sums[key], rtol=1e-4)


@pytest.mark.slow
def test_a_board_that_hears_nothing_connects_again(tmp_path: Path) -> None:
    """As after lost Wi-Fi, where neither side sees the end of the connection."""
    keys = {"security": {"certs": str(tmp_path / "certs")}, "quorum": {"heartbeat": 3600}}
    with listen(tmp_path, **keys) as (_, listener):
        change_settings(timeout_s=2)
        with start_client("hierfl_micro.train()") as client:
            try:
                first, _ = listener.slots["b-1"].wait_for_board()
                assert first.ended.wait(60)
                second, hello = listener.slots["b-1"].wait_for_board()
                assert second is not first and hello.name == "b-1"
            finally:
                client.kill()


@pytest.mark.medium
def test_a_board_whose_greeting_was_too_slow_connects_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def hurry_once(
        connection: TcpConnection, kind: MessageKind, body: bytes, timeout: float
    ) -> bytes:
        monkeypatch.setattr(TcpConnection, "request", request)
        return request(connection, kind, body, 0.0)

    request = TcpConnection.request
    monkeypatch.setattr(TcpConnection, "request", hurry_once)
    with listen(tmp_path) as (_, listener), start_client("hierfl_micro.train()") as client:
        try:
            wait_until(listener.slots["b-1"].has_board)
        finally:
            client.kill()
    assert "it does not reply" in caplog.text


def test_connections_that_say_nothing_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "MAX_UNADMITTED_PER_HOST", 2)
    with listen(tmp_path), ExitStack() as stack:
        for _ in range(2):
            assert receive_frame(change_settings(), stack)[1] == MessageKind.HELLO
        with pytest.raises(OSError, match="gone"):
            receive_frame(change_settings(), stack)
