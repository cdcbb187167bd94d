"""What every client of boards must do, tried on the one in Python and the one in C.

Each runs as a process and is only reached through frames, its CSV files and its predictions. The
one in C is built with sanitizers. A further client needs a class like `PythonClient`.
"""

from __future__ import annotations

import csv
import io
import json
import math
import os
import re
import shutil
import socket
import struct
import subprocess
import tty
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from zlib import crc32

import numpy as np
import pandas as pd
import pytest
import torch

from hierfl.clients.micro.board_data import summarize_board_data
from hierfl.clients.micro.board_folder import BoardOptions, write_board_folder
from hierfl.clients.micro.c_folder import LIBRARY_FOLDER
from hierfl.clients.micro.connection import (
    BoardConnection,
    BoardFailed,
    BoardLost,
    SerialConnection,
    SerialPort,
    TcpConnection,
)
from hierfl.clients.micro.frames import BaseSource, BoardFrame, MessageKind, MissingFlags
from hierfl.clients.micro.listener import GREETING
from hierfl.clients.micro.trainer import WEIGHTS_PER_FRAME, BoardTrainer
from tests.support.boards.boards import BEST_COMMAND, BoardInProcess, hierfl_micro
from tests.support.boards.c_boards import (
    SANITIZERS,
    SCENARIOS,
    TEST_SOURCES,
    compile_c,
    make_scenario,
    make_step,
    run_alone,
    set_up_board,
    train_rounds,
    write_c_folder,
)

PAGE = Path(__file__).parents[4] / "docs/reference/micro-protocol.md"
LIMIT_S = 120

PREDICT_IN_PYTHON = """
model = hierfl_micro.load_model()
rows = []
for number, _, cells in read_rows("data"):
    if number is None:
        names = cells
        continue
    rows = rows[-model.window or -1:] + [dict(zip(names, map(parse_number, cells)))]
    try:
        answer = model.predict(rows[-model.window:] if model.window else rows[-1])
    except ValueError:
        answer = ""
    answer = answer if isinstance(answer, list) else [answer]
    if model.threshold is not None and answer != [""] and answer[0] > model.threshold:
        answer.append("alarm")
    print(",".join(map(str, answer)))
"""


class ClientProcess:
    """A client with the name b-1 in a folder of its own, and the gateway's end of its link."""

    files = "."

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.data = folder / "data"
        self.data.mkdir(parents=True)
        self.kinds: list[MessageKind] = []
        self.process: subprocess.Popen[bytes] | None = None
        self.connection: BoardConnection
        self._stack = stack
        stack.callback(self.kill)

    def launch(self, port: int, **streams: int) -> subprocess.Popen[bytes]:
        """Start the client for a gateway at a port; 0: at its standard input and output."""
        raise NotImplementedError

    def print_predictions(self) -> str:
        raise NotImplementedError

    def start(self) -> None:
        """Cut the power if the client runs, and start it."""
        self.kill()
        self._server = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._server.settimeout(LIMIT_S)
        self.process = self.launch(self._server.getsockname()[1])
        self.accept()

    def accept(self) -> None:
        self.socket = self._server.accept()[0]
        self.socket.settimeout(LIMIT_S)
        self.connection = self._stack.enter_context(closing(TcpConnection(self.socket)))

    def start_at_serial_port(self) -> SerialPort:
        self.kill()
        theirs, ours = os.openpty()
        self._stack.callback(os.close, theirs)
        self._stack.callback(os.close, ours)
        tty.setraw(ours)
        port = self._stack.enter_context(closing(SerialPort(os.ttyname(ours))))
        self.process = self.launch(0, stdin=theirs, stdout=theirs)
        self.connection = SerialConnection(port)
        return port

    def kill(self) -> None:
        if self.process is not None:
            has_ended = self.process.poll() is not None
            self.process.kill()
            self.process.wait()
            self.process = None
            assert not has_ended, "the client has crashed"

    def request(self, kind: MessageKind, body: bytes) -> bytes:
        self.kinds.append(kind)
        return self.connection.request(kind, body, LIMIT_S)

    def greet(self) -> dict:
        return json.loads(self.request(MessageKind.HELLO, GREETING))

    def copy_rows(self, root: Path) -> None:
        shutil.copytree(root / "b-1", self.data, dirs_exist_ok=True)

    def read_state(self, size: int) -> np.ndarray:
        """Return the momentum, which a round stores after its key and the weights."""
        self.request(MessageKind.ROUND, struct.pack("<IIB", 0, 2, BaseSource.WEIGHTS))
        return np.fromfile(self.folder / self.files / "round-2.bin", "<f4", size, "", 8 + 4 * size)


class PythonClient(ClientProcess):
    def launch(self, port: int, **streams: int) -> subprocess.Popen[bytes]:
        file = self.folder / "settings.json"
        settings = json.loads(file.read_text()) | {"port": port, "serial": not port}
        file.write_text(json.dumps(settings | {"repeats": True}))
        command = self._make_command("client = hierfl_micro.Client()\nwhile True: client.serve(9)")
        return subprocess.Popen(command, cwd=self.folder, **streams)

    def print_predictions(self) -> str:
        code = f"from hierfl_rows import parse_number, read_rows\n{PREDICT_IN_PYTHON}"
        return subprocess.check_output(self._make_command(code), cwd=self.folder, text=True)

    def _make_command(self, code: str) -> list[str]:
        return [
            *BEST_COMMAND,
            "-c",
            f"import sys; sys.path.append('.'); import hierfl_micro\n{code}",
        ]


class CClient(ClientProcess):
    files = "flash"
    program: Path

    def launch(self, port: int, **streams: int) -> subprocess.Popen[bytes]:
        environment = os.environ | {"GATEWAY_PORT": str(port)}
        return subprocess.Popen([self.program], cwd=self.folder, env=environment, **streams)

    def print_predictions(self) -> str:
        environment = os.environ | {"GATEWAY_PORT": "1", "ASAN_OPTIONS": "detect_leaks=0"}
        command = [self.program, "predict"]
        return subprocess.check_output(command, cwd=self.folder, env=environment, text=True)


@pytest.fixture(scope="module")
def c_program(tmp_path_factory: pytest.TempPathFactory, sanitized_library: Path) -> Path:
    root = tmp_path_factory.mktemp("program")
    folder = write_c_folder(make_scenario(root, "classes"), root / "board")
    sources = [file for file in (LIBRARY_FOLDER / "posix").glob("*.c") if file.name != "tls.c"]
    settings = ["-I", folder / "src", "-include", TEST_SOURCES / "test_settings.h"]
    compile_c(*SANITIZERS, *settings, *sources, sanitized_library, "-lm", "-o", root / "program")
    return root / "program"


@pytest.fixture(params=["python", "c"])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ClientProcess]:
    with ExitStack() as stack:
        if request.param == "c":
            client = CClient(tmp_path / "board", stack)
            client.program = request.getfixturevalue("c_program")
        else:
            client = PythonClient(tmp_path / "board", stack)
            config = make_scenario(tmp_path / "first", "classes")
            write_board_folder(config, "b-1", client.folder, BoardOptions())
            (client.data / "rows.csv").unlink()
        yield client


@pytest.mark.medium
def test_the_bytes_of_the_protocol_s_page(client: ClientProcess) -> None:
    (client.data / "rows.csv").write_text("x,y\n1,2\n3,6\n1,2\n3,6\n")
    text = PAGE.read_text().partition("## The bytes of a run")[2]
    frames = [
        bytes.fromhex(hex_text) for hex_text in re.findall(r"^[<>] (.*(?:\n +.*)*)", text, re.M)
    ]
    assert len(frames) > 20
    client.start()
    for request, reply in zip(frames[::2], frames[1::2], strict=True):
        client.socket.sendall(request)
        with client.socket.makefile("rb") as stream:
            received = stream.read(len(reply))
        if request[1] == MessageKind.HELLO:  # MicroPython gives the keys another order
            assert json.loads(BoardFrame.from_bytes(received).body) == json.loads(reply[6:-4])
        else:
            assert received.hex() == reply.hex()
        if request[1] == MessageKind.FINISH:
            client.accept()


@pytest.mark.some(2)
@pytest.mark.parametrize(
    ("task", "sizes"),
    [
        ("classification", [5, 3]),
        ("classification", [7, 6, 1, 5, 4]),
        ("regression", [1, 1]),
        ("regression", [3, 9, 4, 2]),
        ("reconstruction", [4, 5, 2, 5, 4]),
    ],
)
def test_gradients_are_those_of_pytorch(client: ClientProcess, task: str, sizes: list[int]) -> None:
    generator = np.random.default_rng(sizes)
    count = 12
    inputs = generator.normal(5, 2, (count, sizes[0])).astype(np.float32)
    classes = np.arange(count) % sizes[-1]
    targets = {
        "classification": classes[:, None],
        "regression": generator.normal(5, 2, (count, sizes[-1])).astype(np.float32),
        "reconstruction": np.zeros((count, 0)),
    }[task]
    table = pd.concat([pd.DataFrame(inputs), pd.DataFrame(targets).add_prefix("y")], axis=1)
    table.add_prefix("x").to_csv(client.data / "rows.csv", index=False)
    has_classes = task == "classification"
    class_count = sizes[-1] if has_classes else 0
    class_weights = generator.uniform(0.5, 2, class_count)

    layers = []
    for width, outputs in pairwise(sizes):
        layers += [torch.nn.Linear(width, outputs), torch.nn.ReLU()]
    network = torch.nn.Sequential(*layers[:-1])
    size = sum(parameter.numel() for parameter in network.parameters())
    weights = generator.normal(0.2, 0.7, size).astype(np.float32)
    torch.nn.utils.vector_to_parameters(torch.from_numpy(weights), network.parameters())
    outputs = network(torch.from_numpy((inputs - 5) / 2))
    if has_classes:
        losses = torch.nn.functional.cross_entropy(outputs, torch.tensor(classes), reduction="none")
        loss = (losses * torch.tensor(class_weights[classes])).mean()
    else:
        expected = targets if task == "regression" else inputs
        loss = torch.nn.functional.mse_loss(outputs, torch.from_numpy((expected - 5) / 2))
    loss.backward()
    gradient = torch.cat([parameter.grad.flatten() for parameter in network.parameters()]).numpy()

    client.start()
    width = table.shape[1]
    summarize = struct.pack(f"<IHBBHI{width}H", 0, sizes[0], has_classes, 0, 0, 1, *range(width))
    client.request(MessageKind.SUMMARIZE, summarize)
    client.request(MessageKind.SPLIT, struct.pack("<IIB", 0, count, 0))
    description = {
        "task": task,
        "sizes": sizes,
        "columns": [],
        "labels": [],
        "positions": [*range(sizes[0])],
        "classes": [*range(class_count)],
    }
    if has_classes:
        description["balanced"] = True
    scaled = width - has_classes
    floats = np.float32([*[5] * scaled, *[2] * scaled, *class_weights])
    setup = json.dumps(description, separators=(",", ":")).encode() + b"\n" + floats.tobytes()
    client.request(MessageKind.SETUP, setup)
    client.request(MessageKind.WEIGHTS, bytes(4) + weights.tobytes())
    for decay, factor in ((0, 1), (0.5, 0.25)):
        step = struct.pack("<fffIIIHB", 0, decay, factor, count, 3, 5, 0, 0)
        reply = client.request(MessageKind.STEP, step)
    assert struct.unpack_from("<fI", reply) == (pytest.approx(loss.item(), 1e-5), crc32(weights))
    assert reply[8:] == np.packbits(gradient < 0, bitorder="little").tobytes()
    np.testing.assert_allclose(client.read_state(size), 0.75 * gradient, rtol=1e-4, atol=1e-6)


def predict_in_process(root: Path) -> list[list[object]]:
    model = hierfl_micro.load_model()
    rows = pd.read_csv(root / "b-1/rows.csv").to_dict("records")
    answers = []
    for end, row in enumerate(rows, 1):
        try:
            answer = model.predict(rows[:end][-model.window :] if model.window else row)
        except ValueError:
            answer = ""
        cells = np.atleast_1d(answer).tolist()
        if model.threshold is not None and answer != "" and answer > model.threshold:
            cells.append("alarm")
        answers.append(cells)
    return answers


@pytest.mark.some(5)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_whole_run_and_its_predictions(
    client: ClientProcess, tmp_path: Path, scenario: str
) -> None:
    """The reference is the client in this process, which test_board_truth.py holds to PyTorch."""
    config = make_scenario(tmp_path, scenario)
    expected = run_alone(config, BoardInProcess(tmp_path / "b-1").request)
    client.copy_rows(tmp_path)
    client.start()
    data, ballots, evaluation = run_alone(config, client.request)

    assert (data.held_out, data.labels) == (expected[0].held_out, expected[0].labels)
    assert data.warnings == expected[0].warnings
    for name in ("examples", "columns", "counts"):
        assert getattr(data.facts, name) == getattr(expected[0].facts, name)
    np.testing.assert_allclose(data.facts.mean, expected[0].facts.mean, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(data.facts.deviation, expected[0].facts.deviation, rtol=1e-4)
    for (signs, loss), (expected_signs, expected_loss) in zip(ballots, expected[1], strict=True):
        assert signs == expected_signs
        assert loss == pytest.approx(expected_loss, rel=1e-3)
    for name, sums in evaluation.sums.items():
        np.testing.assert_allclose(sums, expected[2].sums[name], rtol=1e-3, err_msg=name)
    # Only the first base, and the best one for an alarm, travel whole.
    parts = math.ceil(len(ballots[0][0]) * 8 / WEIGHTS_PER_FRAME)
    whole_models = 2 if config.task == "reconstruction" else 1
    assert client.kinds.count(MessageKind.WEIGHTS) == parts * whole_models

    lines = client.print_predictions().splitlines()
    for line, answer in zip(lines, predict_in_process(tmp_path), strict=True):
        for cell, value in zip(line.split(","), answer, strict=True):
            if isinstance(value, str):
                assert cell == value
            else:
                assert float(cell) == pytest.approx(value, rel=1e-3, abs=1e-3)


@pytest.mark.some(2)
@pytest.mark.parametrize("scenario", ["classes", "balanced"])
def test_a_restart_continues_from_the_round_s_start(
    client: ClientProcess, tmp_path: Path, scenario: str
) -> None:
    config = make_scenario(tmp_path, scenario)
    client.copy_rows(tmp_path)
    client.start()
    trainer = set_up_board(config, client.request)
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    train_rounds(trainer, [1])
    base = trainer.model.weights.copy()
    expected = train_rounds(trainer, [2, 3])

    with (client.data / "rows.csv").open("a") as file:  # the run keeps the samples that it has
        file.write("300,dry,0,101300,0.3,1000\n" * 50)
    client.start()
    with pytest.raises(BoardLost, match="it has restarted"):
        trainer.compute_ballot(make_step(4, 1))
    client.start()
    trainer = set_up_board(config, client.request)
    trainer.model.weights[:] = base
    trainer.begin_round("run", 2, BaseSource.FLASH)
    assert train_rounds(trainer, [2, 3]) == expected  # with the momentum of round 1
    assert client.kinds.count(MessageKind.WEIGHTS) == 1

    (client.folder / client.files / "round-1.bin").write_bytes(bytes(100))
    trainer.begin_round("run", 4, BaseSource.FLASH)
    trainer.model.weights += 1
    trainer.begin_round("run", 4, BaseSource.FLASH)
    assert client.kinds.count(MessageKind.WEIGHTS) >= 2
    assert set_up_board(config, client.request, tag=1).examples > trainer.examples


@pytest.mark.medium
def test_a_board_that_missed_a_run_gets_its_model_and_keeps_it(
    client: ClientProcess, tmp_path: Path
) -> None:
    config = make_scenario(tmp_path, "classes")
    facts = summarize_board_data(config, BoardInProcess(tmp_path / "b-1").request).facts
    client.copy_rows(tmp_path)
    client.start()
    assert client.greet()["model"] is None
    for favourite in (0, 2, 1):
        trainer = BoardTrainer(config, client.request, facts)
        trainer.model.weights[favourite - 3] = 1
        trainer.store_model()
        client.start()
        assert client.greet()["model"] == crc32(trainer.model.weights)
    assert {*client.print_predictions().split()} == {facts.labels[1]}


def test_a_board_abstains_if_its_gradient_is_not_finite(
    client: ClientProcess, tmp_path: Path
) -> None:
    config = make_scenario(tmp_path, "classes")
    client.copy_rows(tmp_path)
    client.start()
    trainer = set_up_board(config, client.request)
    trainer.model.weights[:] = 3e38
    trainer.begin_round("run", 1, BaseSource.WEIGHTS)
    assert trainer.compute_ballot(make_step(1, 1)) is None
    assert not client.read_state(trainer.model.weights.size).any()


@pytest.mark.medium
def test_a_damaged_frame_ends_the_connection_and_the_board_returns(client: ClientProcess) -> None:
    (client.data / "rows.csv").write_text("x,y\n1,2\n")
    client.start()
    client.socket.sendall(BoardFrame(MessageKind.HELLO, 1, GREETING).to_bytes()[:-1] + b"?")
    assert client.socket.recv(1) == b""
    client.accept()
    assert client.greet()["name"] == "b-1"


@pytest.mark.medium
def test_a_run_at_a_serial_port_with_noise(client: ClientProcess, tmp_path: Path) -> None:
    config = make_scenario(tmp_path, "balanced")
    expected = run_alone(config, BoardInProcess(tmp_path / "b-1").request)
    client.copy_rows(tmp_path)
    port = client.start_at_serial_port()
    client.greet()
    port.write(b"\n\nnot for the board\n#?\n", LIMIT_S)
    client.request(MessageKind.COLUMNS, b"")
    port.write(b"\n#>AQEB", LIMIT_S)  # a line that has lost its end
    with pytest.raises(BoardLost, match="it has restarted"):
        client.request(MessageKind.COLUMNS, b"")
    client.connection = SerialConnection(port)
    client.greet()
    ballots = run_alone(config, client.request)[1]
    assert [signs for signs, _ in ballots] == [signs for signs, _ in expected[1]]


def summarize_two_columns(client: ClientProcess) -> tuple[tuple[int, ...], float, list[str]]:
    """Return the samples, rows left out and table rows; the feature's mean; and the classes."""
    reply = client.request(MessageKind.SUMMARIZE, struct.pack("<IHBBHI2H", 0, 1, 1, 0, 0, 1, 0, 1))
    mean = struct.unpack_from("<f", reply, 32)[0]
    return struct.unpack_from("<3I", reply), mean, reply[56:].decode().split("\n")


def test_a_code_is_missing_unless_earlier_readings_are_like_it(client: ClientProcess) -> None:
    rows = ["-999,1,1", "2,-1000,1", "4,-999,1", "-999.9,0,1", "6,1,-9999", "6,1,4", "-inf,0,0"]
    (client.data / "rows.csv").write_text("\n".join(["x,z,y", *rows, "-999,1,1", ""]))
    client.start()
    for flags, counts, x in ((MissingFlags.BLANKS_CODES, (3, 5), 4), (0, (7, 1), -2979.9 / 7)):
        body = struct.pack("<IHBBHI3H", 0, 2, 0, flags, 0, 1, 0, 1, 2)
        reply = client.request(MessageKind.SUMMARIZE, body)
        assert struct.unpack_from("<2I", reply) == counts
        assert struct.unpack_from("<f", reply, 36)[0] == pytest.approx(x)


def test_files_of_spreadsheets_and_loggers(client: ClientProcess) -> None:
    header = ["soil, top", "y"]
    rows = [["1.5", "wet, cold"], ["-2", 'a 5" pipe'], ["3e2", '"dry", or so'], [".5", "grün"]]
    for name, quoting, order in (("A.CSV", csv.QUOTE_ALL, 1), ("b.csv", csv.QUOTE_MINIMAL, -1)):
        text = io.StringIO()
        lines = [[], header, *rows, ["", ""], header, *rows]
        csv.writer(text, quoting=quoting).writerows(line[::order] for line in lines)
        (client.data / name).write_bytes(f"{text.getvalue()}5,we".encode("utf-8-sig"))
    (client.data / "._b.csv").write_bytes(b"\xff what macOS leaves on memory cards\n")
    cells = [b"", b".", b"-", b"E5", b"1e", b"nan", b"inf", b"21.5C", b"0x10", b"1e39", b"1,2"]
    bad = [*(cell + b",a" for cell in cells), b"1,", b"1,NaN", b"1,d\xf6rr", b"1"]
    (client.data / "c.csv").write_bytes(b"\n".join([b'"soil, top",y', *bad, b""]))
    client.start()
    assert client.request(MessageKind.COLUMNS, b"") == b"soil, top\ny"
    counts = (16, len(bad), 16 + len(bad))
    assert summarize_two_columns(client) == (counts, pytest.approx(75), [y for _, y in rows])


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("secret,a\n", "its rows are left out: .* has no finite number for x"),
        ("".join(f"{i},c{i}\n" for i in range(51)), "its rows have more than 50 classes"),
    ],
    ids=range(2),
)
def test_rows_that_cannot_be_used(client: ClientProcess, rows: str, message: str) -> None:
    (client.data / "rows.csv").write_text(f"x,y\n{rows}")
    client.start()
    with pytest.raises(BoardFailed, match=f"^{message}$"):
        summarize_two_columns(client)
    assert client.greet()["name"] == "b-1"
